"""The progress of a single run, as a bar or as lines in a log."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

from ..experiments.experiment import Experiment
from ..util.progress import progress_bar, progress_lines
from .curves import main_metric
from .run import Metrics, Run

Callback = Callable[[Metrics], None]
LOGS_PROGRESS = ContextVar("logs_progress", default=False)
"""Set by a command that trains one run, to turn on `logging_progress`."""


def with_progress(
    train: Callable[[Callback | None], Run],
    experiment: Experiment,
    progress: Callback | bool | None,
    *,
    transient: bool = False,
) -> Run:
    """Call `train` with the callback that `progress` selects. None selects an automatic bar."""
    if progress is not True and progress is not None:
        return train(None if progress is False else progress)
    label = type(experiment.method).__name__
    with progress_bar(label, transient=transient, automatic=progress is None) as show:
        if show is None:
            return train(None)
        run = train(
            lambda row: show(budget_fraction(experiment, row.samples, row.seconds), _text(row))
        )
        if run.metrics and run.stop not in ("error", "interrupted"):
            # Fill the bar, because the last whole minibatch may fall short of the budget.
            show(1, _text(run.metrics[-1]))
        return run


def logging_progress(
    experiment: Experiment, position: Callable[[], tuple[int, float]], metrics: Sequence[Metrics]
) -> AbstractContextManager[None]:
    """Print a command's progress lines, also between evaluations, which can be hours apart.

    Args:
        position: returns the gradients and the seconds so far. Another thread calls it.
        metrics: the run's growing list of evaluations.
    """

    def text() -> str:
        gradients, seconds = position()
        samples = gradients * experiment.batch_size
        fraction = budget_fraction(experiment, samples, seconds)
        done = f"{fraction:.1%} of the budget, {samples:,} samples"
        latest = [f"evaluated at {row.samples:,} samples: {_text(row)}" for row in metrics[-1:]]
        return "; ".join([done, *latest])

    return progress_lines(text) if LOGS_PROGRESS.get() else nullcontext()


def budget_fraction(experiment: Experiment, samples: int, seconds: float) -> float:
    of_samples = samples / (experiment.sample_budget or math.inf)
    return min(1.0, max(of_samples, seconds / (experiment.budget.seconds or math.inf)))


def _text(row: Metrics) -> str:
    names = dict.fromkeys(("loss", main_metric([row])))
    return ", ".join(f"{name}={row[name]:.4g}" for name in names)
