"""Sensitivity of the gradient to each parameter, corrected for the scale of its input."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from ..models.linear import SparseLinear
from ..problems.least_squares import LinearModel
from ..util.arguments import require_at_least
from .objective import Batches, LossFunction, Objective, objective

MAX_COORDINATES = 256
"""Models with more parameters are measured by layer by default."""
LEAST_HIDDEN_SCALE = 0.1
"""The smallest scale of a hidden layer's input, relative to the median of its nonzero scales."""


def sensitivity(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    *,
    by: Literal["coordinate", "layer"] | None = None,
    probes: int = 8,
    seed: int = 0,
) -> dict[str, float]:
    """Return how fast the gradient norm grows from a minimum along each standardized coefficient.

    A weight of a linear or convolutional layer is standardized by multiplying it by the root mean
    square `s` of its input (the standard deviation, for centered inputs), so the units of the
    inputs do not matter. Other parameters have `s = 1`. With the Hessian `H` and `D = diag(1 / s)`,
    the sensitivity of coordinate `j` is the norm of column `j` of `D H D`.

    If a layer's input depends on parameters, `s` is at least a tenth of the median of the layer's
    nonzero scales. Otherwise, a ReLU that barely fires on one sample would decide the result.

    Args:
        by: "coordinate" gives keys such as `"fc.weight[0,3]"`. "layer" gives the root mean square
            over each parameter tensor, and is the default above 256 parameters.
        probes: the number of random vectors that estimate the values by layer.
    """
    if by not in (None, "coordinate", "layer"):
        raise ValueError(f"by must be 'coordinate' or 'layer', not {by!r:.200}")
    require_at_least(1, probes=probes)
    with objective(model, loss_function, batches, seed) as f:
        scaling = _inverse_scales(f)  # The diagonal of D.
        result: dict[str, float] = {}
        if by == "layer" or (by is None and f.size > MAX_COORDINATES):
            # For random signs z, the mean of (D H D z)_j^2 is the squared norm of column j.
            squares = torch.zeros_like(scaling)
            for _ in range(probes):
                signs = 2 * torch.randint_like(scaling, 2) - 1
                squares += (scaling * f.hessian_product(scaling * signs)).square() / probes
            return {name: float(part.mean().sqrt()) for name, part in f.views(squares).items()}
        one_hot = torch.zeros_like(scaling)
        for name, part in f.views(one_hot).items():
            for index in np.ndindex(*part.shape):
                part[index] = 1
                key = f"{name}[{','.join(map(str, index))}]" if index else name
                result[key] = float((scaling * f.hessian_product(scaling * one_hot)).norm())
                part[index] = 0
        return result


def _inverse_scales(f: Objective) -> Tensor:
    """Return `1 / s` of shape (d,), with 0 for weights whose input is data that is always zero.

    `s` is the root mean square of the input that a weight multiplies. During one pass over the
    batches, forward hooks add the squared inputs to `squares`, which has the parameters' shapes.
    """
    names_by_id = {id(parameter): name for name, parameter in f.parameters.items()}
    squares = f.views(torch.zeros_like(f.center))
    input_counts: Counter[str] = Counter()
    hidden: set[str] = set()  # The weights whose input depends on parameters.

    def add_dense(layer: Any, args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> None:
        name, weight = names_by_id[id(layer.weight)], torch.atleast_2d(layer.weight)
        inputs = (*args, *kwargs.values())[0]
        if inputs.requires_grad:
            hidden.add(name)
        # Move the channels last. They come before the spatial dimensions of a convolution.
        inputs = inputs.detach().movedim(1 - weight.ndim, -1)
        rows = inputs.reshape(-1, inputs.shape[-1])  # (positions, channels)
        groups = getattr(layer, "groups", 1)
        # The shape is (groups, outputs per group, inputs per group, kernel elements).
        grouped = squares[name].view(groups, len(weight) // groups, weight.shape[1], -1)
        grouped += rows.square().sum(0).view(groups, 1, -1, 1)
        input_counts[name] += len(rows)

    def add_sparse(layer: Any, args: tuple[Tensor, ...], scores: Tensor) -> None:
        name = names_by_id[id(layer.weights.weight)]
        entries = args[0].reshape(-1, 2)  # Each row is a feature's index and its value.
        values = entries[:, 1:].square().expand(-1, squares[name].shape[1]).to(f.center)
        squares[name].index_add_(0, entries[:, 0].long(), values)
        input_counts[name] += len(scores)

    with ExitStack() as hooks:
        for layer in f.model.modules():
            is_dense = isinstance(
                layer, LinearModel | nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d
            )
            if is_dense and id(layer.weight) in names_by_id:
                hooks.enter_context(layer.register_forward_pre_hook(add_dense, with_kwargs=True))
            elif isinstance(layer, SparseLinear) and id(layer.weights.weight) in names_by_id:
                hooks.enter_context(layer.register_forward_hook(add_sparse))
        # Gradients stay enabled, or Transformer layers would take a fused path that skips hooks.
        for _ in f.batch_losses(f.center):
            pass
    scaling = torch.ones_like(f.center)
    for name, part in f.views(scaling).items():
        if input_counts[name]:
            scales = (squares[name] / input_counts[name]).sqrt()
            if name in hidden and scales.any():
                scales = scales.clamp(min=LEAST_HIDDEN_SCALE * scales[scales > 0].median())
            part.copy_(scales.reciprocal().nan_to_num(posinf=0.0))
    return scaling
