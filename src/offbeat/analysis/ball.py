"""Sharpness averaged over a ball around the parameters, with a test for isotropy."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from ..util.arguments import require_at_least
from .hessian import top_eigenpairs
from .objective import (
    Array,
    Batches,
    LossFunction,
    RoundingWarning,
    objective,
    require_positive,
)

DEFAULT_RADII = (0.03, 0.1, 0.3, 1.0)
MAX_SPREAD, MAX_TOP_RATIO = 0.25, 2.0
"""A minimum is isotropic if `spread` and `top_ratio` stay within these limits at every radius."""
BORDERLINE_MARGIN = 0.15
"""Within this fraction of a limit, the sampled directions can decide on which side a ball falls."""


@dataclass(frozen=True, kw_only=True, eq=False)
class BallSharpness:
    """Means over points `w + e` of a p-norm ball. Each array has one entry per radius.

    Args:
        loss_change: the mean of `L(w + e) - L(w)`.
        gradient_change: the mean of `|grad L(w + e) - grad L(w)|`, in the Euclidean norm.
        spread: the coefficient of variation, over directions, of the gradient change per distance.
        top_ratio: the gradient change along the top Hessian eigenvector, at the points' mean
            Euclidean distance, divided by `gradient_change`.
    """

    p: float
    radii: Array
    loss_change: Array
    gradient_change: Array
    spread: Array
    top_ratio: Array

    @property
    def verdict(self) -> str:
        """One of "isotropic", "borderline", "anisotropic" and, after overflow, "undetermined".

        The shape is isotropic if, at every radius, `spread` is at most 0.25 and `top_ratio` at most
        2. The second limit is needed because random directions look alike in high dimensions.
        Within 15% of a limit, the shape is borderline.
        """
        of_limit = np.concatenate([self.spread / MAX_SPREAD, self.top_ratio / MAX_TOP_RATIO])
        if (of_limit > 1 + BORDERLINE_MARGIN).any():
            return "anisotropic"
        if not np.isfinite(of_limit).all():
            return "undetermined"
        return "borderline" if (of_limit > 1 - BORDERLINE_MARGIN).any() else "isotropic"


def ball_sharpness(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    radius: float | Sequence[float] | None = None,
    p: float = 2.0,
    *,
    directions: int = 8,
    seed: int = 0,
) -> BallSharpness:
    """Return the mean change of the loss and gradient over a ball around the parameters.

    Points are uniform in the ball, and come in opposite pairs so the slope of the loss cancels.
    Warns if the change of the loss at some radius is within its rounding error.

    Args:
        radius: one or more radii, returned in ascending order. The default is 0.03 to 1, times
            `d^(1/p - 1/2)` for `d` parameters, which gives similar distances for every `p`.
        p: the order of the ball's norm, from 1 to `math.inf`.
        directions: the number of pairs of points. All radii use the same directions.
    """
    require_at_least(1, p=p)
    require_at_least(2, directions=directions)
    radii = np.unique(np.asarray(DEFAULT_RADII if radius is None else radius, dtype=np.float64))
    require_positive("radius", *radii)
    with objective(model, loss_function, batches, seed) as f:
        if radius is None:
            radii *= f.size ** (1 / p - 1 / 2)
        center_loss, center_gradient = f.loss_and_gradient(f.center)

        def changes(offset: Tensor) -> Array:
            """Return rows of loss and gradient changes, averaged over `center ± r * offset`."""
            result = np.zeros((2, len(radii)))
            for k, r in enumerate(radii.tolist()):
                for step in (r, -r):
                    loss, gradient = f.loss_and_gradient(f.center + step * offset)
                    result[:, k] += loss - center_loss, float((gradient - center_gradient).norm())
            return result / 2

        generator = np.random.default_rng(seed)
        lengths = np.zeros((directions, 1))
        loss_changes, gradient_changes = np.zeros((2, directions, len(radii)))
        for k in range(directions):
            point = _point_in_unit_ball(f.size, p, generator)
            lengths[k] = np.linalg.norm(point)
            loss_changes[k], gradient_changes[k] = changes(torch.from_numpy(point).to(f.center))
        # Random directions can miss a single sharp one, so also move along the top eigenvector.
        _, top_eigenvector = top_eigenpairs(f, 1, tolerance=1e-2)
        _, top_change = changes(float(lengths.mean()) * top_eigenvector)
        rounding_error = torch.finfo(f.center.dtype).eps * abs(center_loss)
    if len(too_small := radii[np.abs(loss_changes.mean(0)) < rounding_error]):
        warnings.warn(
            f"the change of the loss at radius {', '.join(f'{r:.3g}' for r in too_small)} is "
            "within its rounding error; use a larger radius, or a model and data in float64",
            RoundingWarning,
            stacklevel=2,
        )
    slopes, mean_change = gradient_changes / lengths, gradient_changes.mean(0)
    with np.errstate(divide="ignore", invalid="ignore"):
        return BallSharpness(
            p=p,
            radii=radii,
            loss_change=loss_changes.mean(0),
            gradient_change=mean_change,
            spread=np.where(mean_change == 0, 0.0, slopes.std(0, ddof=1) / slopes.mean(0)),
            top_ratio=np.where(top_change + mean_change == 0, 1.0, top_change / mean_change),
        )


def _point_in_unit_ball(size: int, p: float, generator: np.random.Generator) -> Array:
    """Sample a point uniformly from the unit ball of the p-norm."""
    point = generator.uniform(-1, 1, size)
    if math.isinf(p):
        return point
    # Give the coordinates the density exp(-|x|^p). The division below then makes the point uniform.
    point *= generator.gamma(1 + 1 / p, size=size) ** (1 / p)
    return point / ((np.abs(point) ** p).sum() + generator.exponential()) ** (1 / p)
