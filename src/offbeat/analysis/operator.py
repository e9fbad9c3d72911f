"""The Hessian as a curvlinops operator, for use with that library's estimators.

Only this module needs curvlinops, which the `analysis` extra installs.
"""

from __future__ import annotations

import warnings

import torch
from torch import Tensor

from .objective import Objective

try:
    # Its dependency linear_operator uses the deprecated torch.jit.script.
    with warnings.catch_warnings(action="ignore"):
        from curvlinops import hutchinson_trace
        from curvlinops._torch_base import PyTorchLinearOperator
        from curvlinops.papyan2020traces import spectrum
except (AttributeError, ImportError) as error:
    raise ImportError(
        f"HessianOperator requires curvlinops, which failed to import ({error}); install "
        "'offbeat[analysis]' and a version of torch that has torch.jit.script",
        name="curvlinops",
    ) from error

__all__ = ["HessianOperator", "hutchinson_trace", "spectrum"]


class HessianOperator(PyTorchLinearOperator):
    """Computes Hessian-vector products by double backward.

    curvlinops' own `HessianLinearOperator` uses `torch.func`, which fewer models support.
    """

    SELF_ADJOINT = True

    def __init__(self, objective: Objective) -> None:
        super().__init__([(objective.size,)], [(objective.size,)])
        self.objective = objective

    def _matmat(self, X: list[Tensor]) -> list[Tensor]:
        return [torch.stack([self.objective.hessian_product(x) for x in X[0].T], dim=1)]

    @property
    def device(self) -> torch.device:
        return self.objective.center.device

    @property
    def dtype(self) -> torch.dtype:
        return self.objective.center.dtype
