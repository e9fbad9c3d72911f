"""When a simulation evaluates its model.

By default that is 30 times after the start. If the user's own model is costly to evaluate, it is
less often. A run that stops at a training loss also evaluates early, since it may use little of its
budget.

The cost follows from the sizes of the model and the data, so the schedule is the same on every
machine. Built-in problems, studies, runs that stop at an accuracy and the final runs of a
comparison that ranks by time keep all their evaluations.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from ..experiments.experiment import Experiment
from ..experiments.metrics import Metrics
from ..training.evaluation import Evaluation
from ..util.notices import Note, NoteKind

MIN_COUNT, USUAL_COUNT = 5, 30
"""The least and the usual number of evaluations after the start."""


class Limits(NamedTuple):
    """What the evaluations of a run may cost."""

    ratio: int
    """The most evaluated samples per trained sample."""
    small_work: float
    """The multiplications that they may take in any case. A core does about 7e10 in a second."""


LIMITS = Limits(ratio=1, small_work=5e9)
FREQUENT_LIMITS = Limits(ratio=3, small_work=1.5e11)
"""The limits of a checkpoint that began with them."""


class Position(Protocol):
    """The part of a row that decides when the next is due."""

    @property
    def samples(self) -> int: ...
    @property
    def seconds(self) -> float: ...


def next_evaluation(
    experiment: Experiment, evaluation: Evaluation, last: Position, rows: int, *, is_frequent: bool
) -> int:
    """Return the sample count at which an evaluation is due, after `rows` that end with `last`."""
    budget, samples, cost = experiment.budget, last.samples, evaluation.samples
    due = experiment._evaluation_after(samples)
    if not evaluation.policy.adapts_schedule:
        return due
    limits = FREQUENT_LIMITS if is_frequent else LIMITS
    count = _reduced_count(experiment, evaluation, last, limits)
    if count is not None:
        remaining = _expected_samples(experiment, last) - samples
        due = max(due, samples + remaining / max(1, count + 1 - rows))
    if budget.train_loss is not None:
        first = 2 * experiment.batch_size * experiment.cluster.workers
        if not _is_small(evaluation, limits):  # Wait until the run can afford an evaluation.
            first = max(first, cost / limits.ratio)
        due = min(due, max(first, 2 * samples))
    may_end_anytime = budget.train_loss is not None or budget.seconds is not None
    if may_end_anytime and rows >= MIN_COUNT and not _is_small(evaluation, limits):
        due = max(due, (rows + 2) * cost / limits.ratio)  # The next and the last one must fit.
    return math.ceil(due)


def schedule_notes(
    experiment: Experiment, evaluation: Evaluation, rows: Sequence[Metrics], *, is_frequent: bool
) -> list[str]:
    """Return a note if a run has fewer evaluations than usual."""
    if not rows:
        return []
    count = len(rows) - 1
    trained = rows[-1].samples
    has_fewer = count < min(USUAL_COUNT, trained // experiment.evaluation_interval)
    may_be_reduced = has_fewer and evaluation.policy.adapts_schedule
    limits = FREQUENT_LIMITS if is_frequent else LIMITS
    if may_be_reduced and _reduced_count(experiment, evaluation, rows[-1], limits):
        text = (
            f"evaluation: the curve has only {len(rows)} points, because each takes "
            f"{evaluation.samples:,} samples; set evaluate_every for more"
        )
        return [Note(text, NoteKind.FEW_EVALUATIONS)]
    is_guessed = experiment.evaluate_every is None and experiment.sample_budget is None
    if is_guessed and count < USUAL_COUNT / 3 and trained >= USUAL_COUNT * experiment.batch_size:
        return [
            f"evaluation: the curve has only {len(rows)} points, because the run took few steps "
            "within its time limit; set evaluate_every for more"
        ]
    return []


def _is_small(evaluation: Evaluation, limits: Limits) -> bool:
    return not evaluation.exceeds(USUAL_COUNT * evaluation.samples, limits.small_work)


def _reduced_count(
    experiment: Experiment, evaluation: Evaluation, last: Position, limits: Limits
) -> int | None:
    """Return the number of evaluations after the start, or None if the usual are affordable."""
    total = _expected_samples(experiment, last)
    allowed = limits.ratio * total - evaluation.one_time_samples
    count = max(MIN_COUNT, int(allowed / evaluation.samples) - 1)
    is_usual = count >= total // experiment.evaluation_interval or _is_small(evaluation, limits)
    return None if is_usual else count


def _expected_samples(experiment: Experiment, last: Position) -> float:
    """Return the samples of the whole budget. A time limit is extrapolated, and starts at 0."""
    total, seconds = experiment.gradients * experiment.batch_size, experiment.budget.seconds
    if seconds is None:
        return total
    total = min(total, last.samples * seconds / last.seconds) if last.seconds else 0
    return total if math.isfinite(total) else 0
