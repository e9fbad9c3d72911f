"""Pass gradients to this rank's worker and load the parameters that it asks for next.

The method is a coroutine that suspends whenever it needs a gradient. Its request names the
parameters, or *snapshot*, at which to compute it. Between steps, that request is `pending` and the
module holds its snapshot. A step adds the loop's parameter writes to the worker, answers the
request with `.grad`, runs the method until its next request, and loads the new snapshot.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from typing import Any, cast

import torch

from .... import methods
from ....core.suspensions import GradientRequest
from ....engine.tasks import Task
from ....methods.capabilities import PLAIN_LOCAL_STEP_METHODS, is_built_in, is_one_of
from ....system.signals import DeferredSignals
from ....tensors.parameters import COPIED, PiecewiseVector
from ....util.notices import NOTICE_SECONDS
from ...host.devices import without_autocast
from ..model.trained_parameters import TrainedParameters
from ..model.write_guard import LateWeights, WriteGuard
from ..protocol.absences import SILENCE_SECONDS, skip_silent_neighbor
from ..protocol.operation_counts import OperationCounts
from ..protocol.rank_host import RankHost
from ..protocol.wait import Wait
from .gradients import UserGradients
from .nodes import LoopNode, applies_mean_gradient
from .own_optimizer import OwnOptimizer

_NO_CONTEXT = contextlib.nullcontext()


class Stepper:
    """Holds the worker's pending gradient request between two steps of the training loop."""

    def __init__(
        self,
        rank_host: RankHost,
        trained: TrainedParameters,
        gradients: UserGradients,
        guard: WriteGuard,
        counts: OperationCounts,
    ) -> None:
        self._rank_host, self._host, self._channel = rank_host, rank_host.host, rank_host.channel
        self._trained, self._gradients = trained, gradients
        self._guard, self._counts = guard, counts
        method = self._host.scheduler.method
        # An AD-PSGD worker gives up on a neighbor that stays silent for `SILENCE_SECONDS` seconds.
        self._skips_silent = (
            bool(method.background) and isinstance(method, methods.ADPSGD) and method.blocking
        )
        self.notice = min(
            SILENCE_SECONDS if self._skips_silent else NOTICE_SECONDS, self._channel.timeout
        )
        """Seconds that a step waits before it checks whether to report the wait or time out."""
        self._is_synchronous = method.synchronous
        self._depends_on_timing = not method.synchronous or bool(method.absorbs)
        self._takes_local_steps = is_one_of(method, PLAIN_LOCAL_STEP_METHODS)
        self._reads_loss = trained.device.type == "cpu" or not is_built_in(method)
        self._exclusive: contextlib.AbstractContextManager[None] = _NO_CONTEXT
        """While this is entered, no other thread runs the method; see `use_this_thread`."""
        self._initial_versions: list[int] | None = None
        """The parameters' version counters, from the start until the first step."""
        self._late_weights: LateWeights | None = None
        self.pending: tuple[Task, GradientRequest] | None = None

    @property
    def own(self) -> OwnOptimizer | None:
        """The adapter of the user's optimizer, or None if a copy of it takes the steps."""
        return self.node.own

    def use_this_thread(self) -> None:
        """During a step, run the method's code, and thus the optimizer, only in `step`'s thread."""
        self._exclusive = self._host.exclusive

    def release_roles(self) -> None:
        """Let other threads run the method again, after an exception in a step stopped them."""
        self._exclusive.__exit__(None, None, None)

    def start(self, elapsed: int = 0) -> None:
        """Start the nodes, with `elapsed` nanoseconds on their clock."""
        self.node = cast(LoopNode, self._host.scheduler.nodes[self._channel.rank])
        self._has_own_optimizer = self.node.own is not None
        self._trained.binding.discard_writes()
        self.remove_hooks()
        sent = self._host.records.sent.total()
        with without_autocast(self._trained.device):
            with self._exclusive:
                self._rank_host.begin(time.perf_counter_ns() - elapsed)
                self.pending = self._next_request(time.monotonic())
                self._advance_backend(waits=False)
            if (own := self.own) is not None:
                own.commit()
            self.load()
        self._initial_versions = [parameter._version for parameter in self._trained.parameters]
        method = self._host.scheduler.method
        may_have_sent = self._depends_on_timing or self._host.records.sent.total() > sent
        has_used_model = method.outer_steps or (may_have_sent and self._channel.size > 1)
        if has_used_model and self._has_own_optimizer:  # Otherwise, the guard rejects all writes.
            self._late_weights = LateWeights(self._trained, self._guard, type(method).__name__)

    def remove_hooks(self) -> None:
        if self._late_weights is not None:
            self._late_weights.close()
            self._late_weights = None

    def was_overwritten(self) -> bool:
        """Return whether all parameters were written to before the first step, as by a load."""
        if self._initial_versions is None:
            return False
        pairs = zip(self._trained.parameters, self._initial_versions, strict=True)
        return all(parameter._version != version for parameter, version in pairs)

    def step(self, loss: Any, *, is_averaged: bool, has_data: bool) -> None:
        """Take a step with the gradients in `.grad`, or with none."""
        if self._late_weights is not None:
            self._late_weights.check()
            self.remove_hooks()
        self._initial_versions = None
        device = self._trained.device
        if (lock := self._rank_host.stream_lock) is not None:
            lock.training_waits = not self._may_run_ahead()
        with without_autocast(device) if torch.is_autocast_enabled(device.type) else _NO_CONTEXT:
            self._answer_request(loss, is_averaged=is_averaged, has_data=has_data)
            self._load()
        if lock is not None and not lock.training_waits:
            lock.end_step()

    def _may_run_ahead(self) -> bool:
        """Return whether the step only queues kernels, and so need not wait for the accelerator."""
        # This also requires that no other thread runs the method meanwhile.
        method, backends = self._host.scheduler.method, self._rank_host.backends
        if self.own is None or self._host.elastic is not None:
            return False
        if applies_mean_gradient(method):
            return backends is not None or self._channel.size == 1
        return self._takes_local_steps and not method.agreed(self.node.round)

    def step_without_data(self) -> None:
        """Take a step in which no parameter has a gradient. Call `load` before the next forward."""
        with without_autocast(self._trained.device):
            self._answer_request(None, is_averaged=False, has_data=False)

    def take_writes(self) -> None:
        """Apply the loop's parameter writes to the worker. Call `load` before the next forward.

        Raises:
            ValueError: If the job cannot honor a write.
        """
        assert self.pending is not None
        (_, request), binding = self.pending, self._trained.binding
        with without_autocast(self._trained.device), torch.inference_mode(False):
            is_separate = binding.is_in_use and request.snapshot is not self.node.parameters
            # If the snapshot is not the worker's own vector, keep the writes in the snapshot too,
            # so that `load` restores what the loop last saw.
            snapshot = (
                binding.flatten() if is_separate and self.own is not None else request.snapshot
            )
            self._absorb_writes()
        request.snapshot = snapshot

    def load(self) -> None:
        """Load the parameters of the pending request into the module."""
        with without_autocast(self._trained.device), torch.inference_mode(False):
            self._load()

    def _load(self) -> None:
        assert self.pending is not None
        _, request = self.pending
        snapshot, binding, node = request.snapshot, self._trained.binding, self.node
        # Copy any snapshot but `node.parameters`, because the loop's writes are found by comparing
        # the module with it. If an optimizer copy steps, writes are errors, so copy only if cheap.
        in_place = snapshot is node.parameters or (
            not self._has_own_optimizer and snapshot.nbytes > COPIED
        )
        if self._depends_on_timing and self._trained.mesh is not None:
            # Shards receive messages in different orders, so make replicated parameters equal.
            binding.hold(snapshot, in_place=False)
            binding.align_replicas()
            snapshot, in_place = binding.flatten(), False
        binding.hold(snapshot, in_place=in_place)
        self._guard.record_checksums()

    def _absorb_writes(self) -> None:
        """Add the loop's writes to the worker, or reject them if an optimizer copy steps."""
        binding, node = self._trained.binding, self.node
        if self._has_own_optimizer:
            with self._host.lock:
                binding.absorb(node.parameters)
        elif binding.is_in_use:
            self._guard.require_unwritten()
            binding.discard_writes()

    def _answer_request(self, loss: Any, *, is_averaged: bool, has_data: bool) -> None:
        """Answer the pending request, and run the method until it makes the next one."""
        assert self.pending is not None
        task, request = self.pending
        self._guard.require_nothing_trained_locally()
        self._absorb_writes()
        self._guard.expects_write = False
        self.node.is_averaged = is_averaged
        if self._is_synchronous and not is_averaged:
            self._counts.announce(steps=1)
        gradient = self._gradients.take(request.step, has_data=has_data, is_averaged=is_averaged)
        self.pending = None
        gradient_ref = weakref.ref(gradient) if isinstance(gradient, PiecewiseVector) else None
        has_loss = loss is not None and self._reads_loss
        loss_value = float(torch.as_tensor(loss).detach()) if has_loss else float("nan")
        host, exclusive, began = self._host, self._exclusive, time.monotonic()
        try:
            with exclusive:
                # A signal handler that raises could leave a message half sent.
                with DeferredSignals(host.transport.wake) as deferred_signals:
                    host.fulfil(task, request, gradient, loss_value)
                    del gradient
                    next_request = self._rank_host.await_request_or_signal(
                        deferred_signals, self.notice
                    )
                self.pending = next_request or self._next_request(began)
                self._advance_backend(waits=False)
        except BaseException:
            exclusive.__enter__()  # The script may now save the model, so no thread may change it.
            raise
        # The gradient aliases `.grad`, which the loop will overwrite, so copy it if the method
        # still refers to it. The lock keeps the transport thread from running a role that reads it.
        if gradient_ref is not None:
            with host.lock:
                if (retained := gradient_ref()) is not None:
                    retained.keep()

    def _next_request(self, began: float) -> tuple[Task, GradientRequest]:
        """Wait for the worker's next gradient request, with notices and a timeout from `began`."""
        channel = self._channel
        wait = Wait(f"rank {channel.rank}", channel.timeout, began)
        seconds = began + self.notice - time.monotonic()
        while True:
            self._advance_backend(waits=True)
            if (next_pending := self._rank_host.await_request(seconds)) is not None:
                return next_pending
            channel.require_alive()
            seconds = wait.check(self._awaited_ranks, channel.last_transfer_at, self._details)
            if self._skips_silent and time.monotonic() - began >= SILENCE_SECONDS:
                skip_silent_neighbor(channel)
                seconds = min(seconds, 0.1)

    def _details(self) -> str:
        """Describe the method's pending waits, unless that would name servers instead of ranks."""
        if self._host.scheduler.method.server_count:
            return ""
        return f" ({'; '.join(self._host.status().waiting)})"

    def _awaited_ranks(self) -> str:
        """Name the ranks from which this rank's worker or server expects a message."""
        host, rank = self._host, self._channel.rank
        with host.lock:
            sources = {getattr(task.waiting, "source", None) for task in host.scheduler.waiting()}
        ranks = sorted({host.placement[node] for node in sources if node is not None} - {rank})
        return " and ".join(f"rank {other}" for other in ranks) or "the other ranks"

    def _advance_backend(self, *, waits: bool) -> None:
        """Issue queued torch.distributed operations. If `waits`, complete them up to a request."""
        if (backends := self._rank_host.backends) is not None:
            backends.advance(until=lambda: not waits or self._host.requests)
