"""The loss along random directions, and along the line between two models."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from ..util.arguments import require_at_least
from .objective import (
    Array,
    Batches,
    LossFunction,
    Objective,
    objective,
    require_positive,
)


@dataclass(frozen=True, eq=False)
class LossSlice:
    """The loss along random directions `u` and `v` from the parameters `w`.

    `losses[i]` is the loss at `w + steps[i] u`. In two dimensions, `losses[i, j]` is the loss at
    `w + steps[i] u + steps[j] v`.
    """

    steps: Array
    losses: Array


@dataclass(frozen=True, eq=False)
class LossPath:
    """The loss on the line from one model (step 0) to another (step 1).

    Args:
        distance: the Euclidean distance between the two models' parameters.
        barrier: the largest excess of the loss over the linear interpolation of its end values.
    """

    steps: Array
    losses: Array
    distance: float
    barrier: float


def loss_slice(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    *,
    dimensions: int = 1,
    extent: float = 1.0,
    points: int = 21,
    seed: int = 0,
) -> LossSlice:
    """Return the loss on a line or plane spanned by filter-normalized random directions.

    Each filter (a row of a weight matrix, or an output channel) of a direction has the norm of the
    model's filter. Biases and normalization parameters stay fixed, unless there are no others.

    Args:
        dimensions: 1 or 2.
        extent: steps range from `-extent` to `extent`.
        points: the number of steps along each direction.
    """
    if dimensions not in (1, 2):
        raise ValueError(f"dimensions must be 1 or 2, not {dimensions}")
    require_positive("extent", extent)
    require_at_least(3, points=points)
    steps, losses = np.linspace(-extent, extent, points), np.zeros((points,) * dimensions)
    with objective(model, loss_function, batches, seed) as f:
        directions = torch.stack([_filter_normalized_direction(f) for _ in range(dimensions)])
        for index in np.ndindex(losses.shape):
            losses[index] = f.loss(f.center + f.center.new_tensor(steps[list(index)]) @ directions)
    return LossSlice(steps, losses)


def _filter_normalized_direction(f: Objective) -> Tensor:
    """Return a random direction in which each filter has the norm of the model's filter."""
    direction, weights = torch.randn_like(f.center), f.views(f.center)
    has_filters = any(weight.ndim > 1 for weight in weights.values())
    for name, part in f.views(direction).items():
        if part.ndim > 1:
            rows = part.flatten(1)
            rows *= (weights[name].flatten(1).norm(dim=1) / rows.norm(dim=1))[:, None]
        else:  # Biases and normalization parameters move only if the model has nothing else.
            part *= 0.0 if has_filters else weights[name].norm() / part.norm()
    return direction


def loss_path(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    other: nn.Module | Mapping[str, Tensor],
    *,
    points: int = 21,
) -> LossPath:
    """Return the loss on the straight line from `model` to `other`, a model or its state dict.

    Frozen parameters and floating-point buffers, such as batch norm statistics, are interpolated
    as well.
    """
    require_at_least(3, points=points)
    state = other.state_dict() if isinstance(other, nn.Module) else other
    tensors = dict[str, Tensor]([*model.named_parameters(), *model.named_buffers()])
    for name, tensor in tensors.items():
        # The other model may lack a tensor only if it is not trained.
        differs = state[name].shape != tensor.shape if name in state else tensor.requires_grad
        if differs:
            raise ValueError(
                f"the other model has no {name} of shape {tuple(tensor.shape)}; "
                "both models must have the same architecture"
            )
    steps, losses = np.linspace(0, 1, points), np.zeros(points)
    with objective(model, loss_function, batches) as f:
        end = torch.cat([state[name].detach().reshape(-1) for name in f.parameters]).to(f.center)
        # `f` moves only the trained parameters, so interpolate the other tensors here.
        untrained = [
            (tensor, tensor.data, state[name].detach().to(tensor))
            for name, tensor in tensors.items()
            if name in state and name not in f.parameters and tensor.is_floating_point()
            if not torch.equal(tensor, state[name].to(tensor))
        ]
        for k, step in enumerate(steps.tolist()):
            for tensor, start_value, end_value in untrained:
                tensor.data = start_value.lerp(end_value, step)
            losses[k] = f.loss(f.center.lerp(end, step))
    with np.errstate(invalid="ignore"):
        barrier = (losses - np.linspace(losses[0], losses[-1], points)).max()
    return LossPath(steps, losses, float((end - f.center).norm()), float(barrier))
