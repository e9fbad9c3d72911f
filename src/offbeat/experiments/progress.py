"""The progress bar of a single run."""

from __future__ import annotations

import math
from collections.abc import Callable

from ..util.progress import progress_bar
from .curves import main_metric
from .experiment import Experiment
from .runs import Metrics, Run

Callback = Callable[[Metrics], None]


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
    samples, seconds = experiment.sample_budget or math.inf, experiment.budget.seconds or math.inf
    label = type(experiment.method).__name__
    with progress_bar(label, transient=transient, automatic=progress is None) as show:
        if show is None:
            return train(None)
        run = train(lambda row: show(max(row.samples / samples, row.seconds / seconds), _text(row)))
        if run.metrics and run.stop not in ("error", "interrupted"):
            # Fill the bar, because the last whole minibatch may fall short of the budget.
            show(1, _text(run.metrics[-1]))
        return run


def _text(row: Metrics) -> str:
    names = dict.fromkeys(("loss", main_metric([row])))
    return ", ".join(f"{name}={row[name]:.4g}" for name in names)
