"""Detect divergence in gradients and in the final loss."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from ..core.trace import Trace
from ..problems.batch import leaves
from ..problems.samples import Samples
from ..runs.run import Metrics
from ..tensors.parameters import SparseVector, Values
from ..tensors.vectors import are_finite
from ..util.errors import Diverged as Diverged
from ..util.errors import Failure
from ..util.notices import Note
from .gradient_backends import PendingGradient

DIVERGED_LOSS_RATIO = 1e4
"""A run has diverged if its final loss exceeds this multiple of max(1, initial loss)."""
NOTED_LOSS_RATIO = 5.0
"""A final loss above this multiple of the initial loss gets a note."""
MIN_SLICE_ELEMENTS = 1 << 16
"""Gradients with up to this many elements are checked in full at every step."""
MAX_SLICES = 64
"""The maximum number of steps over which the check of a larger gradient is spread."""


def require_finite(
    job: PendingGradient,
    rank: int,
    step: int,
    seconds: float,
    train: Samples | None = None,
    parameters: Tensor | None = None,
) -> None:
    """Check that a gradient and its loss are finite.

    Reading all of a large gradient again would slow each step down noticeably, so each step checks
    a different slice. A value that is missed usually makes the next loss non-finite.

    A NaN loss passes if the whole gradient, the minibatch and the `parameters` (by default the
    job's) are finite. A mean over no labels gives that, and a plain loop trains on. The inputs may
    contain -inf, as an additive mask does.

    Raises:
        Diverged: if either is not finite. The message names the worker and the step. Its failure
            is `BAD_DATA` if the job's minibatch from `train` is not finite.
    """
    if not math.isfinite(job.loss):
        what = f"loss {job.loss}"
    elif not job.known_finite and not all(map(are_finite, _slice_to_check(job.vector, step))):
        what = f"loss {job.loss:.6g} and a non-finite gradient"
    else:
        return
    parameters = job.snapshot if parameters is None else parameters
    advice = "lower the learning rate" if step else "check the model, the loss and the data"
    failure = Failure.DIVERGED
    inputs, targets = ([], []) if train is None else _non_finite_data(job, train)
    if targets or not all(values.eq(-math.inf).all() for values in inputs):
        advice = "its minibatch contains NaN or infinity, so check the training data"
        failure = Failure.BAD_DATA
    elif math.isnan(job.loss) and _is_finite(job.vector) and are_finite(parameters):
        return
    elif inputs:
        advice = f"its inputs contain -inf; if that is a mask, {advice}"
    raise Diverged(
        f"{failure}: worker {rank} had {what} at gradient {step}, "
        f"{seconds:.6g} s into the run; {advice}",
        failure=failure,
    )


def _is_finite(gradient: Values | None) -> bool:
    assert gradient is not None
    if isinstance(gradient, SparseVector):
        return are_finite(gradient.values)
    parts = [gradient] if isinstance(gradient, Tensor) else gradient.parts(0, gradient.shape[0])
    return all(map(are_finite, parts))


def _non_finite_data(job: PendingGradient, train: Samples) -> tuple[list[Tensor], list[Tensor]]:
    """Return the non-finite values of each tensor that has any, for the inputs and the targets."""
    found: tuple[list[Tensor], list[Tensor]] = ([], [])
    for batch in [job.batch] if job.batch else map(train.batch, job.indices.split(1024)):
        for part, values in zip(batch, found, strict=True):
            dense = (t for t in leaves(part) if isinstance(t, Tensor) and t.layout == torch.strided)
            values += [t[~t.isfinite()] for t in dense if not t.isfinite().all()]
    return found


def _slice_to_check(vector: Values | None, step: int) -> Sequence[Tensor]:
    """Return the slice of a gradient to check at `step`, whether it is flat or in pieces."""
    assert vector is not None
    if isinstance(vector, SparseVector):
        return [vector.values]
    size = vector.shape[0]
    slice_size = max(MIN_SLICE_ELEMENTS, -(-size // MAX_SLICES))  # Both divisions round up.
    slice_count = max(1, -(-size // slice_size))
    start = (step % slice_count) * slice_size
    if isinstance(vector, Tensor):
        return [vector[start : start + slice_size]]
    return vector.parts(start, start + slice_size)


def divergence_error(metrics: Sequence[Metrics]) -> str | None:
    """Return an error message if the last evaluation shows divergence, and otherwise None.

    A huge loss counts as well as a non-finite one: if the learning rate has killed all of a
    network's units, its loss stays finite.
    """
    if not metrics:
        return None
    first, last = metrics[0], metrics[-1]
    if math.isfinite(last.loss) and not last.loss > DIVERGED_LOSS_RATIO * max(1.0, first.loss):
        return None
    if not math.isfinite(first.loss) and first.steps == 0:
        return (
            f"the loss was {first.loss} before the first step; check the data for NaN or "
            "infinity, then for a batch in which one term of the loss has only ignored labels, "
            "and then the model and the loss"
        )
    return Note(
        f"{Failure.DIVERGED}: after {last.samples:,} samples the loss is {last.loss:.4g}, "
        f"compared with {first.loss:.4g} at the start; lower the learning rate",
        Failure.DIVERGED,
    )


def nan_loss_notes(trace: Trace, error: str | None) -> list[str]:
    """Return a note if a run that did not fail trained on minibatches with a NaN loss."""
    count = int(np.isnan(trace.gradients["loss"]).sum())
    if error is not None or not count:
        return []
    return [
        f"training continued after a NaN loss in {count:,} of {len(trace.gradients):,} "
        "minibatches; the usual cause is a minibatch whose labels are all ignored, such as -100"
    ]


def rising_loss_notes(metrics: Sequence[Metrics]) -> list[str]:
    """Return a note if the loss ends far above its start, other than by overfitting."""
    if not metrics or divergence_error(metrics) is not None:
        return []
    first, last = metrics[0], metrics[-1]
    is_overfitting = last.train_loss <= first.train_loss  # False if either is NaN.
    if 0 < NOTED_LOSS_RATIO * first.loss < last.loss and not is_overfitting:
        return [f"the loss rose from {first.loss:.4g} to {last.loss:.4g}; lower the learning rate"]
    return []
