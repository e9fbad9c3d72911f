"""The collisions of any PyTorch model, which the `Hogwild` method trains in the simulator."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..charts.model import Table
from ..charts.numbers import percentage, with_one_precision
from ..cluster import Cluster
from ..core.node import Node
from ..experiments.experiment import DEFAULT_SAMPLES, Budget, Experiment
from ..methods import Hogwild
from ..problems import Problem
from ..runs.curves import extra_metric_names, main_metric
from ..runs.progress import with_progress
from ..simulator.isolation import outside_callers_modes
from ..simulator.simulation import Simulation
from ..training.experiment_setup import ExperimentSetup
from ..util.numeric import as_integers
from .write_counter import WriteCounter

if TYPE_CHECKING:
    from pandas import DataFrame

DEFAULT_WORKERS = (1, 4, 16)
DEFAULT_LR = 0.1
WHOLE_MODEL = "(all)"
DEFINITIONS = (
    "A write is a nonzero entry of a gradient, and collides if another worker wrote that entry "
    "since the read. Touched is the mean share of the entries that one gradient writes, and "
    "collided the share of the writes that collide. Lost writes are not counted. Staleness is the "
    "mean number of updates between a gradient's read and its writes."
)
_FORMATS = {"workers": "d", "size": ",", "staleness": ".2f"}


@dataclass(frozen=True, kw_only=True, eq=False)
class ModelCollisions:
    """The result of `count_collisions`. `offbeat.plot` draws its last updates.

    Args:
        rows: one for each number of workers and tensor. `touched` is the mean share of the entries
            that a gradient writes, and `collided` the share of the writes that collide. The rows of
            the tensor "(all)" add the mean staleness and the final test metrics.
        recent: the data of the figure, by number of workers.
        errors: why a run failed, by number of workers. Its updates until then are counted.
    """

    lr: float
    rows: list[dict[str, Any]] = field(default_factory=list)
    recent: dict[int, dict[str, NDArray[np.float64]]] = field(default_factory=dict, repr=False)
    errors: dict[int, str] = field(default_factory=dict)

    def _repr_html_(self) -> str:
        return collision_table(self).html()

    def to_dataframe(self) -> DataFrame:
        """Return `rows` as a table."""
        import pandas

        return pandas.DataFrame(self.rows)


def collision_table(result: ModelCollisions) -> Table:
    """Return the rates of each tensor, with a note on their meaning and on any errors."""
    keys = list(dict.fromkeys(key for row in result.rows for key in row))
    columns = [with_one_precision([_cell(row, key) for row in result.rows]) for key in keys]
    note = f"Simulated Hogwild with plain SGD at learning rate {result.lr:g}. {DEFINITIONS}"
    note += "".join(f" With {workers_text(k)}: {error}." for k, error in result.errors.items())
    rows = [list(row) for row in zip(*columns, strict=True)]
    return Table("Collisions by tensor", [key.replace("_", " ") for key in keys], rows, note, 2)


def _cell(row: dict[str, Any], key: str) -> str | float:
    if isinstance(value := row.get(key, ""), str):
        return value
    if key in ("touched", "collided", "test_accuracy") or math.isnan(value):
        return percentage(value)
    return format(value, _FORMATS[key]) if key in _FORMATS else value


def workers_text(count: int) -> str:
    return "1 worker" if count == 1 else f"{count} workers"


@outside_callers_modes()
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
    workers = as_integers("workers", workers)
    counts = sorted(set(workers)) if isinstance(workers, Iterable) else [workers]
    if not counts:
        raise ValueError("workers is empty; pass at least one number, such as workers=[2, 8]")
    if not 0 < lr < math.inf:
        raise ValueError(f"the learning rate is {lr:g}; it must be positive and finite")
    optimizer = functools.partial(torch.optim.SGD, lr=lr)
    budget = budget or Budget(samples=DEFAULT_SAMPLES)
    budget = replace(budget, counts=budget.counts or "begun")  # Every update is counted.
    result = ModelCollisions(lr=lr)
    # Start with the most workers, for which the data or the memory may not suffice.
    for cluster in reversed([Cluster(workers=count) for count in counts]):
        experiment = Experiment(
            method=Hogwild(),
            problem=problem,
            cluster=cluster,
            optimizer=optimizer,
            budget=budget,
            seed=seed,
        )
        _add_run(result, experiment, progress)
    result.rows.sort(key=lambda row: row["workers"])
    return result


@dataclass(frozen=True, kw_only=True)
class _CountedHogwild(Hogwild):
    """Hogwild! that also counts the writes of each update."""

    counter: WriteCounter

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)
        self.counter.count(gradient)


def _add_run(result: ModelCollisions, experiment: Experiment, progress: bool) -> None:
    counter = WriteCounter(ExperimentSetup(experiment).layout)
    counted = replace(experiment, method=_CountedHogwild(counter=counter))
    if experiment.evaluate_every is None and experiment.budget.accuracy is None:
        counted = replace(counted, evaluate_every=1 << 61)  # Only the final evaluation is used.
    run = with_progress(
        lambda report: Simulation(counted, report).run(), experiment, progress, transient=True
    )
    if run.stop == "interrupted":
        raise KeyboardInterrupt
    if not counter.updates:
        raise ValueError(run.error or "no update was made; raise the budget")
    workers, final = experiment.cluster.workers, run.metrics[-1]
    for k, name in enumerate(run.layout.names):
        result.rows.append({"workers": workers, "tensor": name, **counter.rates(k)})
    total = {"workers": workers, "tensor": WHOLE_MODEL, **counter.rates(slice(None))}
    total["staleness"] = float(run.staleness.mean())
    for name in ["loss", main_metric(run.metrics), *extra_metric_names(run.metrics)]:
        total[f"test_{name}"] = math.nan if run.error else final.get(name)
    result.rows.append(total)
    result.recent[workers] = counter.recent()
    if run.error:
        result.errors[workers] = run.error
