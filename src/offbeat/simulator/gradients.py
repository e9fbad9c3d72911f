"""Pending gradients and their simulated compute times.

`Simulation` calls `ask` when a worker requests a gradient, and `take` when its simulated compute
time has passed. In between, a backend computes its value at the requested parameters (the
*snapshot*): one at a time, batched with `vmap`, or on a thread pool.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from ..core.suspensions import GradientRequest
from ..encoding import decode, encode
from ..problems.supervised import penalty_of
from ..system.cores import available_cores
from ..tensors.parameters import PiecewiseVector
from ..tensors.vectors import LARGE, new_vector
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import (
    BATCH_SIZES,
    Evaluator,
    EvaluatorError,
    EvaluatorName,
    PendingGradient,
    PoolEvaluator,
    SerialEvaluator,
    seed_generators,
)
from ..training.vmap import VmapEvaluator, programs_of
from ..util.devices import using_threads
from ..util.lazy_list import LazyList


class _OnOneThread(Evaluator):
    """Rounds as the pool does, which gives each gradient one of PyTorch's threads."""

    def __init__(self, serial: Evaluator) -> None:
        self._serial = serial

    def answer(self, job: PendingGradient) -> None:
        with using_threads(1):
            self._serial.answer(job)


class Gradients:
    """The workers' pending gradients. Each may be computed at any time before it is due."""

    def __init__(self, setup: ExperimentSetup) -> None:
        experiment = setup.experiment
        cluster = experiment.cluster
        self.evaluator: EvaluatorName = setup.evaluator_name()
        """The name of the backend in use. `_evaluator` is the backend itself."""
        self._setup = setup
        self._device = setup.initial.device
        self._fell_back = False
        """Whether the serial backend has replaced `vmap`, which could not continue."""
        self._may_overlap = True
        """Whether the pool may compute gradients on other threads, before they are due."""
        self._is_large = setup.initial.nbytes >= LARGE
        self._evaluator = self._make_evaluator()
        self._jobs: dict[GradientRequest, PendingGradient] = {}
        self._draws = [0] * cluster.workers
        """The number of compute times drawn for each worker."""
        self._compute_times = LazyList(cluster.workers, experiment.compute_times)
        if cluster.balance_batches and not experiment.method.synchronous:
            setup.notes.append("cluster.balance_batches has no effect on an asynchronous method")

    def _make_evaluator(self) -> Evaluator:
        setup = self._setup
        loss, train, penalty = setup.problem.loss, setup.data.train, penalty_of(setup.problem)
        if self.evaluator == "vmap":
            programs = programs_of(setup.problem, setup.experiment.seed)
            unused = setup.behavior.unused if setup.marks else None
            samples = setup.experiment.sample_budget or 0
            batches = samples // setup.batch_size // min(len(setup.workers), BATCH_SIZES[-1])
            return VmapEvaluator(
                setup.models.make(),
                loss,
                train,
                programs,
                unused=unused,
                penalty=penalty,
                expected_batches=batches,
                proof=setup.new_proof(),
                requires_proof=setup.experiment.evaluator == "auto",
            )
        if self.evaluator == "pool" and not self._may_overlap:
            return _OnOneThread(setup.serial_evaluator())
        threads = min(available_cores(), len(setup.workers))
        # On one thread, the serial backend gives the pool's results without its overhead.
        if self.evaluator == "pool" and (threads > 1 or setup.experiment.threads > 1):
            return PoolEvaluator(
                setup.models.make,
                loss,
                train,
                threads,
                marks=setup.marks,
                penalty=penalty,
                proof=setup.new_proof(),
                is_proved=setup.is_proved,
            )
        return setup.serial_evaluator(new_vector if self._is_large else None)

    def renew(self) -> None:
        """Replace the backend, which must have no jobs, by a new one with new models."""
        self._evaluator.close()
        self._evaluator = self._make_evaluator()

    def allow_pauses(self) -> None:
        """Prepare for the user's code to run between any two events. Call this before any `ask`.

        Nothing is then computed during a pause.
        """
        if self.evaluator == "pool":
            self._may_overlap = False
            if self._setup.experiment.threads == 1:
                self.evaluator = "serial"
            self.renew()

    def ask(self, rank: int, request: GradientRequest, *, is_stable: bool = False) -> float:
        """Begin a worker's next gradient and return how many seconds it takes.

        Args:
            is_stable: whether the snapshot stays unchanged until the gradient is taken or dropped.
        """
        # Copy the snapshot: the backend may compute the gradient now, in a batch, or when due.
        if not (self._evaluator.copies_snapshots or is_stable):
            request.snapshot = request.snapshot.clone()
        self._submit(rank, request)
        self._draws[rank] += 1
        return next(self._compute_times[rank])

    def _submit(self, rank: int, request: GradientRequest) -> None:
        job = self._jobs[request] = self._setup.job(rank, request)
        self._evaluator.ask(job)

    def take(self, request: GradientRequest) -> PendingGradient:
        """Remove and return a gradient that is due, computing it if necessary."""
        job = self._jobs.pop(request)
        if self._fell_back and job.vector is not None:
            return job  # `vmap` computed it before the fallback below, and kept no snapshot.
        try:
            self._setup.states.compute(request.node.rank, partial(self._evaluator.answer, job))
        except EvaluatorError:
            if self._setup.experiment.evaluator != "auto":
                raise
            self.evaluator, self._fell_back = "serial", True
            self._evaluator = self._make_evaluator()
            self._evaluator.answer(job)
        if self.evaluator == "vmap":
            self._advance_generator(job)
        if self._is_large and isinstance(self._evaluator, SerialEvaluator):
            # To lower peak memory, free the parameters before flattening the gradient.
            self._evaluator.buffer.release()
            job.snapshot = request.snapshot = job.snapshot.new_empty(0)
            if isinstance(job.vector, PiecewiseVector):
                job.vector = job.vector.dense()
        return job

    def _advance_generator(self, job: PendingGradient) -> None:
        """Leave the global generator as a serial run would, in case the optimizer samples."""
        if job.generator_state is not None:
            torch.set_rng_state(job.generator_state)
            return
        seed_generators(job.seed, self._device)
        if self._evaluator.draw_noise is not None:  # Checkpoints do not store that state.
            self._evaluator.draw_noise()

    def drop(self, request: GradientRequest) -> None:
        """Cancel a pending gradient."""
        job = self._jobs.pop(request, None)
        if job is not None:
            self._evaluator.drop(job)

    def save(self) -> dict[str, Any]:
        """Return the pending gradients, so that `load` can reproduce how they are batched."""
        queued = self._jobs_to_recompute()
        states = self._setup.states.save()
        requests = {job: request for request, job in self._jobs.items()}
        return {
            "backend": (self.evaluator, self._fell_back),
            "draws": self._draws,
            "python_states": encode(states) if states else None,
            "queued": [(requests.get(job), snapshot) for job, snapshot in queued.items()],
            "computed": [
                (request, job.vector, job.loss, job.known_finite)
                for job, request in requests.items()
                if job not in queued
            ],
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Continue from the result of `save`, whose requests must belong to this simulation."""
        backend = saved["backend"]
        is_automatic = self._setup.experiment.evaluator == "auto"
        if is_automatic and backend[0] != "serial" and not self._setup.is_proved:
            backend = "serial", True  # The release that saved it asked for no proof.
        if backend != (self.evaluator, self._fell_back):
            self.evaluator, self._fell_back = backend
            self.renew()
        self._draws = saved["draws"]
        if saved["python_states"] is not None:
            self._setup.states.load(decode(saved["python_states"], device=self._device))
        # Advance each worker's sequence of compute times past those that were already drawn.
        for rank, count in enumerate(self._draws):
            if count:
                deque(islice(self._compute_times[rank], count), maxlen=0)
        no_samples = torch.empty(0, dtype=torch.int64)
        for request, vector, loss, known_finite in saved["computed"]:
            seed = self._setup.seed_of(request.node.rank, request.step)
            job = PendingGradient(request.snapshot, no_samples, seed)
            if math.isnan(loss):  # `require_finite` will look at its minibatch.
                job = self._setup.job(request.node.rank, request)
            job.vector, job.loss, job.known_finite = vector, loss, known_finite
            self._jobs[request] = job
        for request, snapshot in saved["queued"]:
            if request is None:  # Cancelled, but it still occupies a row of the batch.
                self._evaluator.ask(job := PendingGradient(snapshot, no_samples, 0))
                self._evaluator.drop(job)
            else:
                request.snapshot = snapshot
                self._submit(request.node.rank, request)

    def _jobs_to_recompute(self) -> dict[PendingGradient, Tensor]:
        """Return the jobs that a resumed run must compute, in order, with their parameters."""
        backend = self._evaluator
        batched: dict[PendingGradient, Tensor] = {}
        if isinstance(backend, VmapEvaluator):
            batched = dict(zip(backend._asked, backend._rows, strict=False))
        # The pool's threads may be working on any job, and recomputing one gives the same result.
        is_pool = isinstance(backend, PoolEvaluator)
        others = (job for job in self._jobs.values() if is_pool or job.vector is None)
        return batched | {job: job.snapshot for job in others if job not in batched}

    def close(self) -> None:
        """Stop the gradient backend and the processes that prefetch batches."""
        self._evaluator.close()
        self._setup.close()
