"""Decide how many parallel jobs fit in memory.

A job needs a process, and what `footprint.py` estimates for its simulation. That estimate is low,
and other programs need memory too, so the jobs get only a share of what this process may use.

Each job counts for at least 350 MB, within half of the available memory or of a SLURM task's. The
jobs may still not fit, because activations, frozen parameters and data that a job loads itself are
not counted.
"""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

import torch

from ..experiments.experiment import Experiment
from ..experiments.identity.reachable import keeping_generators
from ..problems import Problem
from ..problems.seeding import GlobalRandomState
from ..replicas.grouping import hashable
from ..simulator import footprint
from ..system.capacity import memory_available, memory_used
from ..system.forks import worker_bytes
from ..system.pickling import clone
from ..system.slurm import allocated_memory
from ..tensors.parameters import Layout, trained_parameters
from ..training.optimizers import make_optimizer
from ..util.devices import using_threads
from ..util.notices import say
from .tasks import Batch

MEMORY_SHARE = 0.5
MIN_JOB_BYTES = 350e6
"""The least that a job counts for. One on MNIST takes 324 MB, which the estimate misses."""

_log = logging.getLogger(__name__)


class _Model(NamedTuple):
    problem: Problem
    """It is kept alive, since its key may hold its `id`."""
    copy: Problem
    """It is used instead, so that the runs find the problem's caches and files as they were."""
    layout: Layout
    dtype: torch.dtype

    def nbytes(self, experiment: Experiment) -> int:
        return self.layout.size * experiment.method.vector_dtype(self.dtype).itemsize


class JobMemory:
    """The estimates for one grid."""

    def __init__(self) -> None:
        self._models: dict[Hashable, _Model] = {}
        self._has_said = False

    def jobs_that_fit(self, batches: Sequence[Batch], jobs: int) -> int:
        """Return `jobs`, or fewer if the largest batches cannot run at the same time."""
        if min(jobs, len(batches)) == 1:
            return jobs
        # An estimate loads the data and steps the optimizer, so make it only if it could matter.
        if _count(batches, jobs, self._upper_bound) == jobs:
            return jobs
        fitting = _count(batches, jobs, self._estimate)
        if fitting < jobs and not self._has_said:
            self._has_said = True
            say(
                f"using {fitting} of {jobs} possible jobs, because more may not fit in memory; "
                "to choose the number yourself, set jobs"
            )
        return fitting

    def _upper_bound(self, experiment: Experiment, replicas: int) -> float:
        nbytes = self._model(experiment.problem).nbytes(experiment)
        states = footprint.MAX_STATES_PER_PARAMETER
        return footprint.needed_bytes(experiment, math.inf, nbytes, replicas, False, states)

    def _estimate(self, experiment: Experiment, replicas: int) -> float:
        model = self._model(experiment.problem)
        experiment = replace(experiment, problem=model.copy)
        factory = functools.partial(make_optimizer, experiment, model.layout)
        with keeping_generators(experiment), GlobalRandomState(0).active(), using_threads(1):
            gradients = experiment.gradients
            zeros = torch.zeros(model.layout.size, dtype=model.dtype)
            states = footprint.states_per_parameter(zeros, model.layout, factory)
        on_demand = replicas == 1 and not experiment.cluster.faults
        nbytes = model.nbytes(experiment)
        return footprint.needed_bytes(experiment, gradients, nbytes, replicas, on_demand, states)

    def _model(self, problem: Problem) -> _Model:
        if (key := hashable(problem)) not in self._models:
            copy = clone(problem)
            with keeping_generators(copy), GlobalRandomState(0).active(), using_threads(1):
                module = copy.model()
            _, parameter = trained_parameters(module)[0]
            self._models[key] = _Model(problem, copy, Layout.of(module), parameter.dtype)
        return self._models[key]


def _count(
    batches: Sequence[Batch], jobs: int, estimate: Callable[[Experiment, int], float]
) -> int:
    """Return how many of the largest batches fit together, or `jobs` if they all do."""
    sizes = sorted((_batch_bytes(batch, estimate) for batch in batches), reverse=True)
    room = MEMORY_SHARE * min(memory_available(), allocated_memory() - memory_used())
    totals = accumulate(max(MIN_JOB_BYTES, worker_bytes() + size) for size in sizes[:jobs])
    return max(1, next((count for count, total in enumerate(totals) if total > room), jobs))


def _batch_bytes(batch: Batch, estimate: Callable[[Experiment, int], float]) -> float:
    if not batch.experiments or torch.device(batch.experiments[0].device).type != "cpu":
        return 0
    try:
        return estimate(batch.experiments[0], len(batch.experiments))
    except Exception as error:  # The user's code may raise anything; each run reports it.
        _log.info("cannot estimate the memory of a job: %s", error)
        return 0
