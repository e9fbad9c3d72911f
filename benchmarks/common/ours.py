"""Benchmark drivers for `offbeat.run` and `offbeat.distribute`."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

import offbeat
from offbeat.core.method import Method
from offbeat.runs.run import Run

from .groups import Place, Step
from .workloads import Optimizer, RandomData, plain_step

WARM = 10
"""The number of untimed warm-up steps per worker."""
NEVER = 1 << 60
"""A value of `evaluate_every` that disables evaluation during training."""


@contextmanager
def loop(place: Place, problem: RandomData, method: Method) -> Generator[Step]:
    """Yield a step of the README's `distribute` loop."""
    place.announce()
    model = problem.model()
    with offbeat.distribute(model, Optimizer(model.parameters()), method=method) as optimizer:
        yield plain_step(problem, model, optimizer, place.rank)


def run(method: Method, problem: RandomData, *, workers: int = 2, steps: int) -> Run:
    """Train with real processes for `steps` steps per worker after warm-up, without evaluation.

    Raises:
        RuntimeError: if the run fails.
    """
    gradients = workers * (WARM + steps + 1)
    return _run(method, problem, workers, offbeat.Budget(samples=gradients * problem.batch_size))


def run_for(method: Method, problem: RandomData, *, workers: int, seconds: float) -> Run:
    """Like `run`, with a time budget, for methods that may not request gradients.

    Raises:
        RuntimeError: if the run fails.
    """
    return _run(method, problem, workers, offbeat.Budget(seconds=seconds))


def _run(method: Method, problem: RandomData, workers: int, budget: offbeat.Budget) -> Run:
    run = offbeat.run(
        method,
        problem,
        cluster=offbeat.Cluster(workers=workers),
        optimizer=Optimizer,
        budget=budget,
        evaluate_every=NEVER,
    )
    if run.error is not None:
        raise RuntimeError(f"{type(method).__name__}: {run.error}")
    return run


def gap_seconds(run: Run) -> list[float]:
    """Return the times from the end of each gradient to the start of the same worker's next one."""
    begun, ended = _by_worker(run, "start_ns"), _by_worker(run, "end_ns")
    return _seconds([s[1:] - e[:-1] for s, e in zip(begun, ended, strict=True)])


def together_seconds(run: Run) -> list[float]:
    """Return the times from the last worker finishing a gradient to the last starting its next."""
    begun, ended = np.stack(_by_worker(run, "start_ns")), np.stack(_by_worker(run, "end_ns"))
    return _seconds([begun[:, 1:].max(axis=0) - ended[:, :-1].max(axis=0)])


def message_seconds(run: Run, kind: str) -> list[float]:
    """Return the intervals between consecutive messages of one kind, from any sender."""
    rows = run.trace.messages
    sent = np.sort(rows["sent_ns"][rows["kind"] == run.trace.kind(kind)])
    return _seconds([np.diff(sent[WARM:])])


def _seconds(nanoseconds: Sequence[NDArray[np.int64]]) -> list[float]:
    return (np.concatenate(nanoseconds) / 1e9).tolist()


def _by_worker(run: Run, column: str) -> list[NDArray[np.int64]]:
    rows = run.trace.gradients
    workers = range(run.experiment.cluster.workers)
    return [np.sort(rows[column][rows["node"] == worker])[WARM:] for worker in workers]
