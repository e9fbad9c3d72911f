"""The collisions of any PyTorch model, which the `Hogwild` method trains in the simulator."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from ..cluster import Cluster
from ..core.node import Node
from ..experiments.experiment import DEFAULT_SAMPLES, Budget, Experiment
from ..experiments.metrics import Metrics
from ..experiments.progress import with_progress
from ..experiments.simulator.simulation import Simulation
from ..experiments.training.experiment_setup import ExperimentSetup
from ..methods import Hogwild
from ..problems import Problem
from .write_counter import WriteCounter, WriteRates

if TYPE_CHECKING:
    from pandas import DataFrame

DEFAULT_WORKERS = (1, 4, 16)
DEFAULT_LR = 0.1


@dataclass(frozen=True, kw_only=True, eq=False)
class CountedRun:
    """One simulation of `count_collisions`.

    Args:
        total: the rates of the whole model.
        tensors: the rates of each trainable tensor, by name.
        staleness: the mean number of updates between a gradient's read and its writes.
        metrics: the final evaluation, on the test data.
        error: why the run failed, if it did. Its updates until then are counted.
        recent: the data of the figure: the share of each bin's writes that collided in the last
            updates, or NaN without writes.
    """

    workers: int
    batch_size: int
    updates: int
    total: WriteRates
    tensors: dict[str, WriteRates] = field(repr=False)
    staleness: float
    metrics: Metrics = field(repr=False)
    error: str | None
    notes: list[str]
    recent: dict[str, NDArray[np.float64]] = field(repr=False)


@dataclass(frozen=True, kw_only=True, eq=False)
class ModelCollisions:
    """The result of `count_collisions`, with a run for each number of workers.

    `offbeat.plot` draws its last updates.
    """

    lr: float
    runs: list[CountedRun]

    def to_dataframe(self) -> DataFrame:
        """Return a row for each number of workers and tensor, with the run's test metrics."""
        import pandas

        rows = [
            {"workers": run.workers, "tensor": name, **asdict(rates), "staleness": run.staleness}
            | {"loss": run.metrics.loss, "accuracy": run.metrics.accuracy, **run.metrics.extra}
            for run in self.runs
            for name, rates in run.tensors.items()
        ]
        return pandas.DataFrame(rows)


def count_collisions(
    problem: Problem,
    workers: int | Iterable[int] = DEFAULT_WORKERS,
    *,
    lr: float = DEFAULT_LR,
    budget: Budget | None = None,
    seed: int = 0,
    progress: bool = False,
) -> ModelCollisions:
    """Simulate the `Hogwild` method with plain SGD, and count the collisions in each tensor.

    A write is a nonzero entry of a gradient. It collides if another worker wrote that entry since
    the parameters were read. Lost writes are not counted.

    Args:
        problem: any problem that `offbeat.simulate` takes.
        workers: the numbers of workers to compare.
        lr: the constant learning rate.
        budget: when each run stops. Default: 30,000 samples.
        seed: the seed of each run.
        progress: whether to show a progress bar in a terminal.

    Raises:
        ValueError: if an argument is invalid, or a run fails before its first update.
    """
    counts = sorted(set(workers)) if isinstance(workers, Iterable) else [workers]
    if not counts:
        raise ValueError("workers is empty; pass at least one number, such as workers=[2, 8]")
    if not 0 < lr < math.inf:
        raise ValueError(f"the learning rate is {lr:g}; it must be positive and finite")
    experiments = [
        Experiment(
            method=Hogwild(),
            problem=problem,
            cluster=Cluster(workers=count),
            optimizer=functools.partial(torch.optim.SGD, lr=lr),
            budget=budget or Budget(samples=DEFAULT_SAMPLES),
            seed=seed,
        )
        for count in counts
    ]
    # Start with the most workers, for which the data or the memory may not suffice.
    runs = [_simulate(experiment, progress) for experiment in reversed(experiments)]
    return ModelCollisions(lr=lr, runs=runs[::-1])


@dataclass(frozen=True, kw_only=True)
class _CountedHogwild(Hogwild):
    """Hogwild! that also counts the writes of each update."""

    counter: WriteCounter

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)
        self.counter.count(gradient)


def _simulate(experiment: Experiment, progress: bool) -> CountedRun:
    counter = WriteCounter(ExperimentSetup(experiment).layout)
    counted = replace(experiment, method=_CountedHogwild(counter=counter))
    run = with_progress(
        lambda report: Simulation(counted, report).run(), experiment, progress, transient=True
    )
    if run.stop == "interrupted":
        raise KeyboardInterrupt
    if not counter.updates:
        raise ValueError(run.error or "no update was made; raise the budget")
    return CountedRun(
        workers=experiment.cluster.workers,
        batch_size=experiment.batch_size,
        updates=counter.updates,
        total=counter.rates(slice(None)),
        tensors={name: counter.rates(k) for k, name in enumerate(run.layout.names)},
        staleness=float(run.staleness.mean()),
        metrics=run.metrics[-1],
        error=run.error,
        notes=run.notes,
        recent=counter.recent(),
    )
