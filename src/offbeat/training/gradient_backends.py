"""Serial and thread-pool gradient backends.

A backend (`Evaluator`) computes the gradient of a minibatch at a *snapshot*, which is a flat vector
of parameters. The simulator submits a job with `ask` when a worker requests a gradient, and calls
`answer` when the result is due. `vmap.py` and `simulator.graph_backend` have the other two.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import nullcontext
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from queue import SimpleQueue
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from ..problems import Samples, call_model
from ..problems.batch import Batch, map_tensors
from ..problems.seeding import GlobalRandomState
from ..problems.supervised import Penalty
from ..problems.widening import widening
from ..tensors.missing import mark_only, marked_tensors
from ..tensors.parameters import (
    COPIED,
    Layout,
    PiecewiseVector,
    SparseVector,
    Values,
    alignment_of,
    trained_parameters,
    with_own_storage,
)
from ..tensors.vectors import LARGE
from ..util.errors import RunError
from ..util.random_state import comparable_random_state
from .determinism import seed_generators, seed_python_generators
from .loss_scaling import Backward
from .thread_checks import global_generator_forbidden, is_compiled
from .thread_kernels import kernels_available, thread_kernels

Loss = Callable[[Tensor, Tensor], Tensor]
EvaluatorName = Literal["serial", "vmap", "pool", "graph"]
BATCH_SIZES = (4, 8, 16, 32, 64, 96, 128)
"""The numbers of gradients that `vmap` computes at once."""
BIND_BYTES = 1 << 15
"""The number of bytes that take as long to copy as one parameter takes to bind to a vector."""
_is_sparse = attrgetter("is_sparse")


class EvaluatorError(RunError):
    """A gradient backend cannot compute this model's gradients."""


@dataclass(slots=True, eq=False, repr=False)
class PendingGradient:
    """A gradient to compute, or "job". Its snapshot, samples and seed determine the result."""

    snapshot: Tensor  # (d,)
    samples: Tensor | NDArray[np.int64]
    """`indices` as given. Arrays are much cheaper to create and stack than tensors."""
    seed: int
    batch: Batch | None = None
    """The samples, if they had to be loaded or augmented."""
    vector: Values | None = None
    """The gradient, once it has been computed."""
    loss: float = math.nan
    known_finite: bool = False
    """Whether the backend has already found the gradient to be finite."""
    generator_state: Tensor | None = None
    """The CPU generator's state after the noise of an `Objective`, if the backend kept it."""

    @property
    def indices(self) -> Tensor:
        """The indices (b,) of the training samples."""
        samples = self.samples
        return torch.from_numpy(samples) if isinstance(samples, np.ndarray) else samples


def read_losses(jobs: Sequence[PendingGradient], losses: Tensor, checks: Tensor) -> None:
    """Set each job's `loss` and `known_finite`, with a single transfer from the accelerator.

    `checks` (k,) holds each gradient's sum or norm. If that is finite, so is the gradient.
    """
    rows = torch.stack([losses.detach(), checks], dim=1).tolist()
    for job, (loss, check) in zip(jobs, rows, strict=False):
        job.loss, job.known_finite = loss, math.isfinite(check)


def wide_sum(vector: Tensor) -> Tensor:
    """Return the sum of a gradient, for `read_losses`. In 16 bits, it would easily overflow."""
    return vector.sum(dtype=torch.promote_types(vector.dtype, torch.float32))


class EvaluationBuffer:
    """A module whose parameters lie in one flat tensor, into which snapshots are loaded.

    `load` copies a vector, which may then change between the forward and the backward pass. `hold`
    uses an unchanging snapshot in place, if that is cheaper than a copy.

    Each parameter begins its own storage, unless the code `is_proved`, and so cannot tell.
    """

    def __init__(self, module: nn.Module, *, is_proved: bool = False) -> None:
        self._is_proved = is_proved
        self.module = module
        self.layout = Layout.of(module)
        self.parameters = [parameter for _, parameter in trained_parameters(module)]
        self.flat = torch.cat([p.detach().reshape(-1) for p in self.parameters])
        self._bound = self._last_copied = torch.empty(0)
        self._copies: list[tuple[Tensor, Tensor]] = []
        """The parameters that cannot share the flat tensor's memory, each with its part of it."""
        self.bind(self.flat)
        self.release()

    def hold(self, snapshot: Tensor, *, again: bool = False) -> None:
        """Set the module's parameters to `snapshot` (d,), which must not change while in use.

        Args:
            again: whether the same tensor will also be held in the next steps. This is assumed if
                it was passed last time.
        """
        if snapshot is self._bound:
            self._update_copies()
            return
        again = again or snapshot is self._last_copied
        is_aligned = snapshot.data_ptr() % alignment_of(snapshot) == 0
        can_bind = snapshot.dtype == self.flat.dtype and is_aligned
        is_costly = snapshot.nbytes > min(COPIED, BIND_BYTES * len(self.parameters))
        if (again or is_costly) and can_bind and snapshot.is_contiguous():
            self.bind(snapshot)
        else:
            self.load(snapshot)
            self._last_copied = snapshot

    def load(self, vector: Tensor) -> None:
        """Copy `vector` (d,) into the module's parameters."""
        if not self.flat.is_contiguous():  # `release` replaced it with an expanded scalar.
            self.flat = self.flat.new_empty(self.flat.shape)
        self.bind(self.flat)
        self.flat.copy_(vector)
        self._update_copies()

    def release(self) -> None:
        """Free a large module's parameters, which are undefined until the next `hold` or `load`."""
        if self.flat.nbytes >= LARGE:
            self.flat = self._last_copied = self.flat.new_zeros(1).expand_as(self.flat)
            self.bind(self.flat)

    def bind(self, flat: Tensor) -> None:
        """Make the module's parameters use the memory of `flat`."""
        if flat is self._bound:
            return
        self._bound = flat
        self._copies = []
        uses_views = self._is_proved or not flat.is_contiguous()  # See `release`.
        parts = flat.split_with_sizes(self.layout.sizes)
        for parameter, part in zip(self.parameters, parts, strict=True):
            view = part if parameter.ndim == 1 else part.view(parameter.shape)
            data = view if uses_views else with_own_storage(view)
            parameter.data = data
            if data is not view and data.data_ptr() != view.data_ptr():
                self._copies.append((data, view))

    def _update_copies(self) -> None:
        for data, view in self._copies:
            data.copy_(view)


class Evaluator(ABC):
    """A gradient backend. It may compute a job at any time between `ask` and `answer`."""

    copies_snapshots = False
    """Whether a job's snapshot may change once `ask` has returned."""
    loads_batches = False
    """Whether `ask` reads a job's batch, so that the job comes without one."""
    detail: str | None = None
    """How the backend runs, if that is known only once it has begun."""

    def ask(self, job: PendingGradient) -> None:
        """Submit a job whose result will be needed."""

    def drop(self, job: PendingGradient) -> None:
        """Cancel a submitted job."""

    @abstractmethod
    def answer(self, job: PendingGradient) -> None:
        """Set `vector` and `loss` of a submitted job."""

    def to_recompute(self, jobs: Iterable[PendingGradient]) -> dict[PendingGradient, Tensor]:
        """Return the jobs that a resumed run must submit, in order, with their snapshots.

        `jobs` are those that have been neither answered nor dropped.
        """
        return {job: job.snapshot for job in jobs}

    def settle(self) -> None:
        """Prepare for the user's code to run, which may write to tensors that jobs read."""

    def abandon(self) -> None:
        """Stop, and leave each unanswered job with the snapshot and batch for a serial backend."""

    def release(self) -> None:
        """Free the memory of a large model until the next job."""

    def close(self) -> None:
        """Release the backend's resources."""


class SerialEvaluator(Evaluator):
    """Computes gradients one at a time, like a plain training loop.

    Args:
        new: an allocator such as `torch.empty_like`. If it is given, a large gradient stays one
            read-only tensor per parameter, and is flattened into new memory only when needed.
        marks: whether to mark the gradients of unused parameters as missing.
        scales_loss: see `loss_scaling`.
        penalty: a function of the module to add to the loss.
        seeds_python: whether to also seed NumPy and `random` for each gradient.
        is_proved: see `EvaluationBuffer`.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        train: Samples,
        new: Callable[[Tensor], Tensor] | None = None,
        *,
        marks: bool = False,
        scales_loss: bool = False,
        penalty: Penalty | None = None,
        seeds_python: bool = False,
        is_proved: bool = False,
    ) -> None:
        self._penalty = penalty
        self._seeds_python = seeds_python
        self._marks = marks
        self._backward = Backward(module, scales=scales_loss)
        self.buffer = EvaluationBuffer(module, is_proved=is_proved)
        self._loss = widening(loss, module)
        self._train = train
        self._allocate = new

    def answer(self, job: PendingGradient) -> None:
        # Seed the global generators, so that dropout and any other sampling is reproducible.
        seed_generators(job.seed, job.snapshot.device)
        if self._seeds_python:
            seed_python_generators(job.seed)
        self.evaluate_unseeded(job)

    def release(self) -> None:
        self.buffer.release()

    def evaluate_unseeded(self, job: PendingGradient) -> None:
        batch = job.batch or self._train.batch(job.indices)
        loss, vector = self.compute(job.snapshot, batch, may_wait=True)
        job.vector = vector
        if loss.is_cpu or isinstance(vector, SparseVector):
            job.loss = loss.item()
        elif isinstance(vector, Tensor):
            read_losses([job], loss.view(1), wide_sum(vector).view(1))
        else:
            read_losses([job], loss.view(1), nn.utils.get_total_norm(vector.tensors).view(1))

    def compute(
        self, snapshot: Tensor, batch: Batch, *, may_wait: bool = False
    ) -> tuple[Tensor, Values]:
        """Return the loss and its gradient. Unless it `may_wait`, a scaled one may overflow."""
        self.buffer.hold(snapshot)
        forward = partial(self._forward, *batch)
        loss = forward()
        tensors, unused = self._backward.gradients(loss, forward if may_wait else None)
        return loss.detach(), self._as_vector(tensors, unused, snapshot.dtype)

    def _forward(self, inputs: Any, targets: Any) -> Tensor:
        loss = self._loss(call_model(self.buffer.module, inputs), targets)
        return loss if self._penalty is None else loss + self._penalty(self.buffer.module)

    def _as_vector(self, tensors: list[Tensor], unused: set[int], dtype: torch.dtype) -> Values:
        layout, flat, new = self.buffer.layout, self.buffer.flat, self._allocate
        if any(map(_is_sparse, tensors)):
            tensors = [gradient.to(dtype) for gradient in tensors]
            return layout.flatten_sparse(self._marked(tensors, unused))
        if new is None or dtype != flat.dtype or flat.nbytes <= COPIED:
            vector = layout.flatten(tensors).to(dtype)
            return mark_only(vector, layout, unused) if self._marks else vector
        tensors = self._marked(tensors, unused)
        pieces = PiecewiseVector(layout=layout, tensors=tensors, new=lambda: new(self.buffer.flat))
        return pieces if pieces.is_directly_usable else pieces.dense()

    def _marked(self, tensors: list[Tensor], unused: set[int]) -> list[Tensor]:
        return marked_tensors(tensors, unused) if self._marks else tensors


class PoolEvaluator(Evaluator):
    """Computes gradients concurrently with the simulation, with one module per thread.

    Results are bitwise identical to those of `SerialEvaluator` on one core, including dropout
    masks. If the model turns out to depend on process-wide random state, as under activation
    checkpointing, its gradients are computed one at a time, with `spare`.

    Only the first gradient is checked for such random state. A model that starts to use it later
    has no proof, and needs `serial`.

    All modules are built at once, since a later one would lack the edits of a callback.
    """

    def __init__(
        self,
        make_module: Callable[[], nn.Module],
        loss: Loss,
        train: Samples,
        threads: int,
        *,
        marks: bool = False,
        penalty: Penalty | None = None,
        is_proved: bool = False,
        spare: nn.Module | None = None,
    ) -> None:
        self._evaluator_of = partial(
            SerialEvaluator,
            loss=loss,
            train=train,
            marks=marks,
            penalty=penalty,
            is_proved=is_proved,
        )
        spare = make_module() if spare is None else spare
        self._spare = spare
        self._idle_evaluators: SimpleQueue[SerialEvaluator] = SimpleQueue()
        for _ in range(threads):
            self._idle_evaluators.put(self._evaluator_of(make_module()))
        self._uses_kernels = trained_parameters(spare)[0][1].is_cpu and not is_compiled(spare)
        """Whether each thread samples from a private generator; see `thread_kernels`."""
        self._pool = ThreadPoolExecutor(
            threads, "offbeat-gradient", initializer=torch.set_num_threads, initargs=(1,)
        )
        self._pending: dict[PendingGradient, Future[Tensor]] = {}
        self._dropped: list[Future[Tensor]] = []
        self._started = False
        self._serial: SerialEvaluator | None = None
        """The backend that computes all jobs one at a time, once the pool has fallen back to it."""

    def ask(self, job: PendingGradient) -> None:
        if not self._started:
            self._run_first_job(job)
        elif self._serial is None:
            self._pending[job] = self._submit(self._evaluate, job)

    def drop(self, job: PendingGradient) -> None:
        future = self._pending.pop(job, None)
        if future is not None and not future.cancel():
            self._dropped = [other for other in (*self._dropped, future) if not other.done()]

    def answer(self, job: PendingGradient) -> None:
        if self._serial is None:
            future = self._pending.pop(job)
            if future.exception() is None:
                # Leave the global generator as a serial run would, in case the method samples.
                torch.set_rng_state(future.result())
                return
        # After a fallback or a failure, compute the job serially. A model's error is raised here.
        serial = self._serial or self._fall_back()
        self._submit(serial.answer, job).result()

    def settle(self) -> None:
        # The threads share the loss. `wait` would never return for a job that `close` cancelled.
        wait([future for future in (*self._pending.values(), *self._dropped) if not future.done()])

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)

    def _submit[T](self, work: Callable[[PendingGradient], T], job: PendingGradient) -> Future[T]:
        return self._pool.submit(copy_context().run, work, job)  # The context has the `MARKS`.

    def _run_first_job(self, job: PendingGradient) -> None:
        """Compute the first job alone, to see whether it uses a global generator."""
        self._started = True
        self._uses_kernels = self._uses_kernels and kernels_available()
        with GlobalRandomState(0).active():
            before = comparable_random_state()
            evaluate = self._evaluate_isolated if self._uses_kernels else self._evaluate
            future = self._pending[job] = self._submit(evaluate, job)
            is_isolated = future.exception() is None and comparable_random_state() == before
        if not is_isolated:
            self._fall_back()

    def _fall_back(self) -> SerialEvaluator:
        """Cancel or wait for all submitted jobs, and switch to computing one at a time."""
        wait([f for f in (*self._pending.values(), *self._dropped) if not f.cancel()])
        self._pending.clear()
        self._idle_evaluators = SimpleQueue()
        self._serial = self._evaluator_of(self._spare)
        return self._serial

    def _evaluate(self, job: PendingGradient) -> Tensor:
        """Complete the job and return the final state of its generator."""
        generator = torch.Generator().manual_seed(job.seed)
        evaluator, batch = self._idle_evaluators.get(), job.batch
        try:
            # Copy the batch: the model may modify its inputs, and the job may have to be repeated.
            job.batch = map_tensors(lambda x: x.clone() if type(x) is Tensor else x, batch)
            with thread_kernels(generator) if self._uses_kernels else nullcontext():
                evaluator.evaluate_unseeded(job)
        finally:
            job.batch = batch
            self._idle_evaluators.put(evaluator)
        return generator.get_state()

    def _evaluate_isolated(self, job: PendingGradient) -> Tensor:
        with global_generator_forbidden():
            return self._evaluate(job)
