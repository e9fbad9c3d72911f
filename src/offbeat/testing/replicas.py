"""Conformance check for the `supports_replicas` declaration of methods and optimizers.

*Replicas* are runs that differ only in their optimizer settings and share one simulation, with
their parameters stacked in one vector. Each must give the same result as when it runs alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from ..core.method import Method
from ..core.trace import TABLES
from ..experiments.experiment import Experiment, OptimizerClass
from ..replicas.grouping import method_supports_replicas, optimizer_supports_replicas
from ..replicas.simulation import ReplicaSimulation
from ..runs.run import Run
from ..schedule import Cosine
from ..simulator.simulation import Simulation
from ..util.labels import optimizer_class
from .experiments import Quadratic, small_experiment

STEPS = 20
"""Gradients per worker."""
TOLERANCE = 1e-8
"""The relative difference that rounding in float64 may explain."""


def check_replicas(
    method: Method, optimizer: OptimizerClass | None = None, *, workers: int = 4
) -> None:
    """Check that replicas equal their single runs, even next to a replica that diverges.

    Does nothing unless both the method and the optimizer declare `supports_replicas`.

    Args:
        method: the method, with settings under which it communicates within 20 steps.
        optimizer: takes the keyword `lr`. By default, SGD with varying momentum and weight decay.
        workers: the number of workers.
    """
    kind = optimizer or torch.optim.SGD
    if not (method_supports_replicas(method) and optimizer_supports_replicas(kind)):
        return
    settings = [{"lr": 0.05}, {"lr": 1e200}, {"lr": 0.01}]  # The second diverges.
    name = type(method).__name__
    if optimizer is None:
        settings[-1] |= {"momentum": 0.5, "weight_decay": 0.1}
    else:
        name += f" with {optimizer_class(optimizer).__name__}"
    problem = Quadratic(dimension=11)  # Does not divide evenly into chunks or shards.
    total = STEPS * workers * problem.batch_size
    base = small_experiment(method, workers=workers, steps=STEPS, problem=problem)
    base = replace(base, schedule=Cosine(total=2 * total), evaluate_every=total // 2)
    try:
        assert_replicas_match(
            [replace(base, optimizer=partial(kind, **options)) for options in settings]
        )
    except Exception as error:
        raise AssertionError(
            f"{name} declares supports_replicas, but a replica differs from its single run: "
            f"{error}; remove the declaration"
        ) from error


def assert_replicas_match(experiments: Sequence[Experiment]) -> list[Run]:
    """Simulate float64 experiments as replicas, compare with single runs, and return the runs."""
    runs = ReplicaSimulation(experiments).run_all()
    for run, experiment in zip(runs, experiments, strict=True):
        assert_same_run(run, Simulation(experiment).run())
    return runs


def assert_same_run(run: Run, expected: Run) -> None:
    """Assert that times, sizes and counts are equal, and that other values agree to rounding."""
    for name in ("stop", "error", "seconds", "notes", "layout"):
        actual, wanted = getattr(run, name), getattr(expected, name)
        assert actual == wanted, f"{name} is {actual!r} instead of {wanted!r}"
    assert run.trace.kinds == expected.trace.kinds, "the message types differ"
    for table, columns in TABLES.items():
        for column, _ in columns:
            actual, wanted = (each.trace.table(table)[column] for each in (run, expected))
            same = _is_close if column == "loss" else np.array_equal
            assert same(actual, wanted), f"trace.{table}[{column!r}] differs"
    for name in expected.metrics[0].as_dict():
        actual, wanted = (np.array([row[name] for row in each.metrics]) for each in (run, expected))
        if name == "consensus" and expected.error is not None:
            continue  # After divergence, it is only the rounding error of huge parameters.
        assert _is_close(actual, wanted), f"the metric {name} differs"
    for name, wanted in expected.state_dict.items():
        actual = run.state_dict[name].numpy(force=True)
        assert _is_close(actual, wanted.numpy(force=True)), f"the final value of {name} differs"


def _is_close(actual: np.ndarray, wanted: np.ndarray) -> bool:
    return actual.shape == wanted.shape and np.allclose(
        actual, wanted, rtol=TOLERANCE, atol=TOLERANCE / 100, equal_nan=True
    )
