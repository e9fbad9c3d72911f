"""Detect divergence in gradients and in the final loss."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor

from ...tensors.parameters import SparseVector, Values
from ...tensors.vectors import are_finite
from ...util.errors import Diverged as Diverged
from ..runs import Metrics
from .gradient_backends import PendingGradient

LOST = 1e4
"""Times the loss at the start (or 1, if that is more): a final loss above that is divergence."""


RISEN = 5.0
"""A final loss above this multiple of the first gets a note."""
LOOKED_AT = 1 << 16
"""Numbers of a gradient up to which all are looked at."""
TURNS = 64
"""Steps, at most, in which all numbers of a larger one are looked at."""


def require_finite(job: PendingGradient, rank: int, step: int, seconds: float) -> None:
    """Refuse a gradient, or its loss, that is not finite.

    To read all of a large gradient once more would take a good part of a step. One part of it is
    looked at, another with every step: what is overlooked shows in the next loss, as a rule.

    Raises:
        Diverged: in one line that says whose and when.
    """
    if not math.isfinite(job.loss):
        what = f"loss {job.loss}"
    elif not job.known_finite and not all(map(are_finite, _looked_at(job.vector, step))):
        what = f"loss {job.loss:.6g} and a non-finite gradient"
    else:
        return
    advice = "lower the learning rate" if step else "check the model, the loss and the data"
    raise Diverged(
        f"diverged: worker {rank} had {what} at gradient {step}, "
        f"{seconds:.6g} s into the run; {advice}"
    )


def _looked_at(vector: Values | None, step: int) -> Sequence[Tensor]:
    """What of a gradient is looked at after that step; the same however it is kept."""
    assert vector is not None
    if isinstance(vector, SparseVector):
        return [vector.values]
    size = vector.shape[0]
    count = max(LOOKED_AT, -(-size // TURNS))
    start = step % max(1, -(-size // count)) * count
    if isinstance(vector, Tensor):
        return [vector[start : start + count]]
    return vector.parts(start, start + count)


def divergence(metrics: Sequence[Metrics]) -> str | None:
    """What to say of a run whose last evaluation is no result; None if it is one.

    A loss that is not finite is none, nor is one beyond any that could have been meant: a network
    whose units have all died has a finite loss, whatever the rate that killed them.
    """
    if not metrics:
        return None
    first, last = metrics[0], metrics[-1]
    if math.isfinite(last.loss) and not last.loss > LOST * max(1.0, first.loss):
        return None
    return (
        f"diverged: after {last.samples:,} samples the loss is {last.loss:.4g}, compared with "
        f"{first.loss:.4g} at the start; lower the learning rate"
    )


def risen_loss(metrics: Sequence[Metrics]) -> list[str]:
    """Return a note if the loss ends far above its start, other than by overfitting."""
    if not metrics or divergence(metrics) is not None:
        return []
    first, last = metrics[0], metrics[-1]
    if 0 < RISEN * first.loss < last.loss and not last.train_loss <= first.train_loss:
        return [f"the loss rose from {first.loss:.4g} to {last.loss:.4g}; lower the learning rate"]
    return []
