"""Short simulations with which a study checks its experiments and estimates their cost."""

from __future__ import annotations

import dataclasses
import functools
import math
import time
from typing import Any

from ...core.trace import TABLES
from ...experiments.experiment import Budget, Experiment
from ...replicas import group_experiments, simulate_group
from ...runs.run import Run
from ...schedule import Constant
from ...util.errors import Failure, failure_of
from ..schema import StudyError
from .base import Speed

PROBE_SECONDS = 0.2
"""The minimum training time from which a speed is computed."""
_NEVER = 1 << 61
"""An evaluation interval so long that only the initial and the final model are evaluated."""


def short_runs(experiment: Experiment, steps: int, replicas: int = 1) -> list[Run]:
    """Simulate `steps` gradients per worker, for as many of the replicas as can share a run."""
    samples = steps * experiment.batch_size * experiment.cluster.workers
    short = dataclasses.replace(
        experiment, budget=Budget(samples=samples), schedule=Constant(), evaluate_every=_NEVER
    )
    group_size = len(group_experiments([short] * replicas)[0])
    runs = simulate_group([short] * group_size)
    for run in runs:
        error = run if isinstance(run, str) else run.error  # A string is an exception's message.
        if error and failure_of(error) is not Failure.DIVERGED:
            raise StudyError(error)
    return [run for run in runs if isinstance(run, Run)]


def measure_speed(experiment: Experiment, replicas: int) -> Speed:
    """Time a minimal run, which is mostly its two evaluations, and then longer ones."""
    optimizer: Any = experiment.optimizer
    if "lr" in getattr(optimizer, "keywords", {}):
        # A tiny learning rate prevents divergence, which would end the run early.
        experiment = dataclasses.replace(
            experiment, optimizer=functools.partial(optimizer, lr=1e-9)
        )

    def time_run(steps: int) -> tuple[float, Run]:
        start = time.process_time()
        runs = short_runs(experiment, steps, replicas)
        return (time.process_time() - start) / len(runs), runs[0]

    time_run(1)  # Loads the data and warms up.
    overhead, minimal_run = time_run(1)
    steps, max_steps = 8, experiment.gradients / experiment.cluster.workers
    while True:  # Lengthen the run until training clearly outweighs the fixed overhead.
        seconds, run = time_run(steps)
        wanted = max(PROBE_SECONDS / replicas, overhead)
        if seconds - overhead > wanted or steps >= max_steps or run.error:
            break
        # Aim at 1.5 times the wanted time, but grow by a factor of at most 12 at once.
        growth = 1.5 * wanted / max(seconds - overhead, wanted / 8)
        steps = math.ceil(min(max_steps, steps * growth))
    samples = max(1, run.metrics[-1].samples)
    return Speed(
        step=max(0, seconds - overhead) / max(1, samples - minimal_run.metrics[-1].samples),
        evaluation=overhead / 2,
        trace=sum(getattr(run.trace, name).nbytes for name in TABLES) / samples,
        virtual=run.seconds / samples,
    )


def planned_samples(experiment: Experiment, speed: Speed) -> float:
    """Return the samples that the budget allows."""
    seconds = experiment.budget.seconds
    samples_in_time = seconds / speed.virtual if seconds and speed.virtual else math.inf
    return min(experiment.sample_budget or math.inf, samples_in_time)
