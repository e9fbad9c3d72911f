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
) -> Run:
    """Call `train` with the callback that a `progress` argument stands for."""
    if progress is not True:
        return train(None if progress is False else progress)
    samples, seconds = experiment.sample_budget or math.inf, experiment.budget.seconds or math.inf
    with progress_bar(type(experiment.method).__name__, 1000) as bar:

        def advance(row: Metrics) -> None:
            done = min(1, max(row.samples / samples, row.seconds / seconds))
            shown = {name: f"{row[name]:.4g}" for name in ("loss", main_metric([row]))}
            bar.set_postfix(shown, refresh=False)
            bar.update(int(done * bar.total) - bar.n)

        run = train(advance)
        if run.stop not in ("error", "interrupted"):
            bar.update(bar.total - bar.n)  # The last whole minibatch may fall short of the budget.
        return run
