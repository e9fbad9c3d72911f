"""The LARS variant from the LAMB paper, with normalized momentum and no trust coefficient."""

# pyright: reportPrivateImportUsage=false
# torch does not declare its _foreach functions as exports, although its own optimizers use them.

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from .layerwise import Adapt, Layerwise, clamp_to_bounds, norms, trust_ratios


class NormalizedMomentumLARS(Layerwise):
    """LARS with the momentum rescaled to the norm of each layer.

    For each tensor x with gradient g:

        m <- beta m + (1 - beta) (g + lambda x)
        x <- x - lr phi(||x||) / ||m|| m

    beta is `momentum`, lambda `weight_decay`; phi(z) = z, or min(max(z, lower), upper) with
    `norm_bounds`. The ratio is 1 if phi(||x||) or ||m|| is 0. Tensors excluded by `adapt` use ratio
    1 and lambda = 0. Unlike in `LARS`, the update norm is independent of the gradient norm and
    there is no factor of 0.001, so use smaller learning rates.

    Args:
        params: Iterable of parameters to optimize, or dicts defining parameter groups.
        lr: Learning rate: the norm of a layer's update relative to the norm of the layer.
        momentum: Momentum factor in [0, 1).
        weight_decay: Weight decay, included in the momentum.
        norm_bounds: Lower and upper bounds of phi. If None, phi is the identity.
        adapt: Which tensors use the trust ratio and weight decay. "matrices" selects tensors with
            at least two dimensions, which excludes biases and normalization weights.

    Reference: You et al., "Large batch optimization for deep learning: training BERT in 76
    minutes", ICLR 2020, algorithm 1.

    Differences: excluding biases and normalization weights, and using ratio 1 for zero norms, are
    common practice but not part of the published algorithm.
    """

    supports_replicas: ClassVar[bool] = True

    def __init__(
        self,
        params: ParamsT,
        lr: float = 0.001,
        *,
        momentum: float = 0.9,
        weight_decay: float = 0.0,
        norm_bounds: tuple[float, float] | None = None,
        adapt: Adapt = "matrices",
    ) -> None:
        defaults = {
            "lr": lr,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "norm_bounds": norm_bounds,
            "adapt": adapt,
        }
        super().__init__(params, defaults)

    def _update_with_trust_ratio(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        decay, lr = group["weight_decay"], float(group["lr"])
        momenta = self._buffers("momentum_buffer", parameters)
        directions = torch._foreach_add(gradients, parameters, alpha=decay) if decay else gradients
        torch._foreach_lerp_(momenta, directions, 1 - group["momentum"])
        phi = clamp_to_bounds(norms(parameters), group["norm_bounds"])  # One value per tensor.
        ratios = trust_ratios(phi, norms(momenta))
        torch._foreach_addcmul_(parameters, momenta, (-lr * ratios).unbind())

    def _update_plain(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        momenta = self._buffers("momentum_buffer", parameters)
        torch._foreach_lerp_(momenta, gradients, 1 - group["momentum"])
        torch._foreach_add_(parameters, momenta, alpha=-float(group["lr"]))
