"""Pass gradients to this rank's worker and load the parameters that it asks for next."""

from __future__ import annotations

import time
import weakref
from typing import Any, cast

import torch

from ...core.suspensions import GradientRequest
from ...system.signals import DeferredSignals
from ...tensors.parameters import PiecewiseVector
from ...util.errors import RunError
from ...util.notices import NOTICE, say
from ..engine.tasks import Task
from ..worker.devices import as_in_any_thread
from .gradients import UserGradients
from .guard import Guard
from .nodes import LoopNode
from .protocol.join import Join
from .protocol.rank_host import RankHost
from .trained_parameters import Trained


class Stepper:
    """Holds the worker's pending gradient request between two steps of the training loop."""

    def __init__(
        self, local: RankHost, trained: Trained, gradients: UserGradients, guard: Guard, join: Join
    ) -> None:
        self._local, self._host, self._channel = local, local.host, local.channel
        self._trained, self._gradients, self._guard, self._join = trained, gradients, guard, join
        self._notice = min(NOTICE, self._channel.timeout)
        method = self._host.scheduler.method
        self._depends_on_timing = not method.synchronous or bool(method.absorbs)
        self.pending: tuple[Task, GradientRequest] | None = None

    @property
    def node(self) -> LoopNode:
        return cast(LoopNode, self._host.scheduler.nodes[self._channel.rank])

    def start(self, elapsed: int = 0) -> None:
        """Start the nodes, with `elapsed` nanoseconds on their clock."""
        with as_in_any_thread(self._trained.device):
            self._local.begin(time.monotonic_ns() - elapsed)
            self.pending = self._next_request(time.monotonic())
            self.load()

    def step(self, loss: Any, *, is_averaged: bool) -> None:
        """Take a step with the gradients in `.grad`."""
        device = self._trained.device
        if device.type == "cuda" or torch.is_autocast_enabled(device.type):
            with as_in_any_thread(device):
                self._fulfil(loss, is_averaged=is_averaged)
                self.load()
        else:
            self._fulfil(loss, is_averaged=is_averaged)
            self.load()

    def step_without_data(self) -> None:
        """Take a step in which no parameter has a gradient. Does not update the module."""
        with as_in_any_thread(self._trained.device):
            self._fulfil(None, has_data=False)

    def load(self) -> None:
        """Load the parameters of the pending request into the module."""
        assert self.pending is not None
        request, binding = self.pending[1], self._trained.binding
        binding.hold(request.snapshot, again=request.snapshot is request.node.parameters)
        if self._depends_on_timing:
            binding.align_replicas()  # Each shard sees its own order of messages.
        self._guard.note(request.step + 1)

    def _fulfil(self, loss: Any, *, is_averaged: bool = False, has_data: bool = True) -> None:
        assert self.pending is not None
        task, request = self.pending
        tensors = self._trained.gradients() if has_data else self._trained.no_gradients()
        self.node.is_averaged = is_averaged
        if not is_averaged:
            self._join.announce(steps=1)
        gradient = self._gradients.take(tensors, request.step, has_data=has_data)
        self.pending = None
        pieces = weakref.ref(gradient) if isinstance(gradient, PiecewiseVector) else None
        value = float("nan") if loss is None else float(torch.as_tensor(loss).detach())
        host, began = self._host, time.monotonic()
        # A signal handler that raises could leave a message half sent.
        with DeferredSignals(host.transport.wake) as arrived:
            host.fulfil(task, request, gradient, value, host.elapsed)
            del gradient
            asked = self._local.request_unless(arrived, self._notice)
        self.pending = asked or self._next_request(began)
        # The pieces are `.grad`, which the loop will overwrite. The lock keeps the transport
        # thread from running a role that reads them.
        if pieces is not None:
            with host.lock:
                if (still_wanted := pieces()) is not None:
                    still_wanted.keep()

    def _next_request(self, began: float) -> tuple[Task, GradientRequest]:
        channel, due = self._channel, self._notice
        while (asked := self._local.await_request(began + due - time.monotonic())) is None:
            channel.require_alive()
            waited = time.monotonic() - began
            if waited < due:
                continue  # A signal arrived.
            due += self._notice
            waits = "; ".join(self._host.status().waiting)
            text = f"rank {channel.rank} has waited for {waited:.0f} s: {waits}"
            if waited >= channel.timeout:
                raise RunError(text)
            say(text)
        return asked
