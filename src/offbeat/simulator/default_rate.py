"""Lower the default learning rate if training on the user's CSV file diverges with it."""

from __future__ import annotations

import functools
import math
from dataclasses import replace
from typing import Any

from ..experiments.experiment import DEFAULT_SAMPLES, Budget, Experiment
from ..problems import CSV
from ..util.errors import Failure, failure_of
from ..util.notices import say
from .simulation import Simulation

_LOWER_RATES = (0.03, 0.01, 0.003, 0.001, 0.0003, 0.0001)
_FAILED_RATIO = 2.0
"""Training has failed if the final loss exceeds this multiple of the initial loss."""


def with_stable_learning_rate(experiment: Experiment) -> Experiment:
    """Return the experiment, with a lower learning rate if training fails with the default one.

    Call this only if the user did not set a learning rate. The default is kept unless both a short
    trial and the whole experiment fail with it. More short trials then select the new rate.
    """
    if not isinstance(experiment.problem, CSV):
        return experiment
    samples = min(experiment.sample_budget or DEFAULT_SAMPLES, DEFAULT_SAMPLES)
    samples = max(samples, experiment.batch_size * experiment.cluster.workers)
    budget = Budget(
        samples=samples, seconds=experiment.budget.seconds, counts=experiment.budget.counts
    )
    trial = replace(experiment, budget=budget, evaluate_every=samples)
    if _loss_ratio(trial) <= _FAILED_RATIO:
        return experiment
    if budget != experiment.budget and _loss_ratio(experiment) <= _FAILED_RATIO:
        return experiment
    default_optimizer: Any = experiment.optimizer
    # Try ever lower rates. Once one reduces the loss, stop at the first that does no better.
    best, lowest_ratio = experiment, 1.0
    for rate in _LOWER_RATES:
        optimizer = functools.partial(default_optimizer, lr=rate)
        if (ratio := _loss_ratio(replace(trial, optimizer=optimizer))) < lowest_ratio:
            best, lowest_ratio = replace(experiment, optimizer=optimizer), ratio
        elif best is not experiment:
            break
    if isinstance(best.optimizer, functools.partial) and best is not experiment:
        say(
            f"using learning rate {best.optimizer.keywords['lr']:g}, since training on this table "
            "diverges with the default; set optimizer.lr to override it"
        )
    return best


def _loss_ratio(experiment: Experiment) -> float:
    """Return final over initial training loss: inf after divergence, and 1 after other errors."""
    run = Simulation(replace(experiment, evaluate_train=None)).run()
    if run.stop == "interrupted":
        raise KeyboardInterrupt
    if run.error is not None:
        return math.inf if failure_of(run.error) is Failure.DIVERGED else 1.0
    first, last = run.metrics[0].train_loss, run.metrics[-1].train_loss
    return last / first if first else 1.0
