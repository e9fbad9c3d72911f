"""Gradient backend for stacked parameters.

R *replicas*, which are copies of the model with different optimizer settings, are stacked in one
vector. They share each minibatch, so one backward pass computes all of their gradients. A replica
stops *running* when it diverges or is stopped early.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from ..core.suspensions import GradientRequest
from ..simulator.backend_plan import choose_backend
from ..simulator.gradients import Gradients
from ..system.cores import available_cores
from ..tensors.fast_paths import gradients
from ..tensors.vectors import are_finite
from ..training.batched_terms import advance_generator, noise_of
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import Evaluator, PendingGradient
from .model import BATCH_BYTES, StackedModel
from .stack import Stack


class ReplicaEvaluator(Evaluator):
    """Computes the gradients of the running replicas. Those of the others are zero.

    A job is one gradient: the simulator submits it with `ask`, and calls `answer` when it is due.
    Small jobs wait, and are batched when the first of them is due. Large ones may start at once on
    a thread pool, whose size does not affect the result.
    """

    def __init__(
        self, setup: ExperimentSetup, model: StackedModel, stack: Stack, running: Sequence[int]
    ) -> None:
        self._model, self.draw_noise = model, model.draw_noise
        self.losses: dict[PendingGradient, list[float]] = {}
        """The loss of every replica, for each computed job."""
        self._train = setup.data.train
        self._stack = stack
        self._running = running
        self._max_batched_jobs = max(1, BATCH_BYTES // (self._model.working_bytes * stack.replicas))
        self._waiting: dict[PendingGradient, None] = {}  # An ordered set.
        self._started: dict[PendingGradient, Future[None]] = {}
        self._pool = None
        may_use_threads = self._max_batched_jobs == 1 and model.is_thread_safe
        if may_use_threads and choose_backend(setup).name == "pool":
            self._pool = ThreadPoolExecutor(
                available_cores(),
                "offbeat-gradient",
                initializer=torch.set_num_threads,
                initargs=(1,),
            )

    def ask(self, job: PendingGradient) -> None:
        if self._pool is None:
            self._waiting[job] = None
        else:
            self._started[job] = self._pool.submit(self._compute, [job], list(self._running))

    def drop(self, job: PendingGradient) -> None:
        future = self._started.pop(job, None)
        if future is not None and not future.cancel():
            future.result()  # It cannot be canceled, so let it finish before removing its losses.
        self._waiting.pop(job, None)
        self.losses.pop(job, None)

    def answer(self, job: PendingGradient) -> None:
        if job.vector is None or job in self._started:  # It may have come with an earlier job.
            self._finish(job)
        advance_generator(job, self.draw_noise)

    def to_recompute(self, jobs: Iterable[PendingGradient]) -> dict[PendingGradient, Tensor]:
        return super().to_recompute(job for job in jobs if job.vector is None)

    def _finish(self, job: PendingGradient) -> None:
        if job in self._started:
            self._started.pop(job).result()
        else:
            shape = job.indices.shape
            same_shape = (j for j in self._waiting if j is not job and j.indices.shape == shape)
            jobs = [job, *islice(same_shape, self._max_batched_jobs - 1)]
            for batched_job in jobs:
                del self._waiting[batched_job]
            self._compute(jobs, list(self._running))

    def wait(self) -> None:
        """Finish the started jobs, whose rounding depends on which replicas were running."""
        wait(self._started.values())

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def _compute(self, jobs: Sequence[PendingGradient], running: list[int]) -> None:
        """Compute several jobs at once. Parameters have shape (jobs, running replicas, ...)."""
        count, layout = len(jobs), self._stack.layout
        snapshots = torch.stack([j.snapshot for j in jobs]) if count > 1 else jobs[0].snapshot[None]
        # A snapshot may be a row of all workers' matrix. With `data`, autograd does not take an
        # update of another row for a modification of this one.
        parts = snapshots.data.split_with_sizes(layout.sizes, dim=1)
        tensors = [p.view(count, *shape) for p, shape in zip(parts, layout.shapes, strict=True)]
        selected = None
        if len(running) < self._stack.replicas:
            selected = torch.tensor(running, device=snapshots.device)
            tensors = [tensor.index_select(1, selected) for tensor in tensors]
        parameters = [torch.nn.Parameter(tensor) for tensor in tensors]
        losses = self._model.losses(parameters, *self._stack_batches(jobs))
        grads, losses = gradients(losses.sum(), parameters), losses.detach()
        if selected is not None:
            losses, *grads = (self._pad_replicas(values, selected) for values in (losses, *grads))
        flat = torch.cat([gradient.reshape(count, -1) for gradient in grads], dim=1)
        finite = are_finite(losses) and are_finite(flat)
        for job, vector, row in zip(jobs, flat.unbind(), losses.tolist(), strict=True):
            job.vector, job.known_finite, self.losses[job] = vector, finite, row

    def _stack_batches(self, jobs: Sequence[PendingGradient]) -> tuple[Tensor, Tensor]:
        """Return inputs and targets (jobs, b, ...). Only augmented jobs carry their own batch."""
        augmented = [job.batch for job in jobs if job.batch is not None]
        if not augmented:
            inputs, targets = self._train.batch(torch.stack([job.indices for job in jobs]))
            if self.draw_noise is not None:  # The replicas share it.
                inputs = torch.stack(noise_of(jobs, self.draw_noise))
            return inputs, targets
        inputs, targets = zip(*augmented, strict=True)
        return torch.stack(inputs), torch.stack(targets)

    def _pad_replicas(self, values: Tensor, selected: Tensor) -> Tensor:
        """Expand dimension 1 from the `selected` replicas to all of them, filling in zeros."""
        whole = values.new_zeros(len(values), self._stack.replicas, *values.shape[2:])
        return whole.index_copy_(1, selected, values)


class ReplicaGradients(Gradients):
    """Passes each gradient and its losses to `inspect`, which takes over the divergence check.

    `Simulation` calls `take` when a gradient is due, and checkpoints call `save` and `load`.
    """

    def __init__(
        self,
        setup: ExperimentSetup,
        backend: ReplicaEvaluator,
        inspect: Callable[[GradientRequest, PendingGradient, list[float]], None],
    ) -> None:
        self._backend = backend
        self._inspect = inspect
        super().__init__(setup)

    def _make_evaluator(self) -> Evaluator:
        return self._backend

    def _needs_watch(self) -> bool:
        return True

    def _fall_back(self, reason: str) -> None:
        raise RuntimeError(reason)  # Each replica then runs on its own.

    def save(self) -> dict[str, Any]:
        self._backend.wait()
        losses = self._backend.losses
        computed = [(request, losses[job]) for request, job in self._jobs.items() if job in losses]
        return super().save() | {"losses": computed}

    def load(self, saved: dict[str, Any]) -> None:
        super().load(saved)
        self._backend.losses.update({self._jobs[request]: row for request, row in saved["losses"]})

    def take(self, request: GradientRequest) -> PendingGradient:
        job = super().take(request)
        self._inspect(request, job, self._backend.losses.pop(job))
        # Make the simulator's own check pass, so that one diverged replica does not end all.
        job.loss, job.known_finite = 0.0, True
        return job
