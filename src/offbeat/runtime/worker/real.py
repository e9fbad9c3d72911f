"""Real: what nodes ask of a run of real processes."""

from __future__ import annotations

import heapq
import threading
import time
from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any

import torch
from torch import Tensor

from ...collectives import sharded_step
from ...core.messages import codec_of
from ...core.node import Node
from ...core.suspensions import Gradient, GradientRequest, Group, Meet, Receive
from ...core.trace import LOST
from ...tensors.parameters import COPIED, Dense, joined
from ...transport.shm.buffers import SHARED_FROM
from ...transport.shm.contiguous import padding
from ...transport.shm.queues import AVAILABLE
from ...util.errors import RunError
from ..engine.causes import WOKEN, Cause, Kind
from ..engine.clock import SECOND, nanoseconds
from ..engine.tasks import Task
from .monitor import ENVELOPE, Monitor


class RealRuntime(Monitor):
    """Answers nodes and scheduler, always under the lock."""

    # What nodes ask

    def now(self, node: Node) -> float:
        elapsed = self.elapsed
        self.records.note(node.rank, 0, Cause(Kind.CLOCK), elapsed)
        return elapsed / SECOND

    def start(self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any]) -> Task:
        return self.scheduler.start(node, name, coroutine)

    def poll(self, node: Node, wanted: Receive[Any]) -> tuple[int, Any] | None:
        found = self.scheduler.poll(node, wanted)
        if found is not None:
            self.scheduler.acted()
        cause = Cause(Kind.POLL) if found is None else Cause(Kind.POLL, found[0], found[2])
        self.records.note(node.rank, 0, cause)
        return None if found is None else (found[0], found[1])

    def stepped(self, node: Node, staleness: int, mixes: int) -> None:
        self.records.step(node, staleness, mixes)

    def send(self, node: Node, to: int, message: Any) -> None:
        self.scheduler.acted()
        if not 0 <= to < len(self.placement):
            raise ValueError(f"there is no node {to}; nodes are 0 to {len(self.placement) - 1}")
        codec, pair = codec_of(type(message)), (node.rank, to)
        host = self.placement[to]
        if host == self.index:
            self.records.sent[pair] += 1
            self.records.received[pair] += 1
            self.scheduler.deliver(to, node.rank, codec.copy(message))
            return
        packed, *tensors = codec.parts(message, self.transport.pool)
        envelope = ENVELOPE.pack(node.rank, to, time.monotonic_ns() - self.records.began)
        if to not in self.departed and self.transport.send(host, envelope + packed, *tensors):
            self.records.sent[pair] += 1
            self.records.bytes_sent += len(packed)
            for tensor in tensors:
                self.records.bytes_sent += tensor.nbytes
        else:
            self.records.message(node.rank, to, message, self.elapsed, LOST)

    def all_reduce(
        self,
        node: Node,
        values: Dense,
        group: Group,
        tag: tuple[int, int],
        *,
        read_only: bool = False,
    ) -> Awaitable[Tensor]:
        if not self._is_alone(node):
            values = joined(values).detach().clone()
        return self.reductions.all_reduce(node, values, group, tag, read_only=read_only)

    async def apply_mean(
        self, node: Node, gradient: Gradient, group: Group, tag: tuple[int, int]
    ) -> None:
        if node.part is None:
            read_only = node.optimizer.only_reads
            mean = await self.all_reduce(node, gradient.dense, group, tag, read_only=read_only)
            node._step(mean, (gradient.version,))
        else:
            await sharded_step(node, gradient, group, tag)

    def buffer(
        self, like: Tensor, size: int | None = None, at: int = 0, given: bool = False
    ) -> Tensor:
        shape = like.shape if size is None else torch.Size([size])
        count, width = shape.numel(), like.itemsize
        if not like.is_cpu or count * width < (COPIED if AVAILABLE else SHARED_FROM):
            return like.new_empty(shape)
        lead = padding(at * width) // width
        memory = self.transport.pool.tensor(lead + count, like.dtype, given=given)
        return memory if lead == 0 and len(shape) == 1 else memory[lead:].view(shape)

    def is_ready(self, x: Tensor) -> bool:
        return self.transport.pool.place(x) is not None

    def is_given(self, received: Tensor) -> bool:
        return self.transport.is_given(received)

    def join(self, pieces: Sequence[Tensor], read_only: bool = False) -> Tensor:
        stitched = self.transport.join(pieces, read_only=read_only)
        return torch.cat(list(pieces)) if stitched is None else stitched

    # What the scheduler leaves to the runtime

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        if self.stopped or not self._may_compute(task.node, request):
            self._park(task)
        else:
            if not self._is_still(task.node, request):
                request.snapshot = request.snapshot.clone()
            self.requests.append((task, request))

    def cancelled(self, task: Task, request: GradientRequest) -> None:
        if (task, request) in self.requests:
            self.requests.remove((task, request))

    def _is_still(self, node: Node, request: GradientRequest) -> bool:
        """Whether nothing changes the snapshot before the gradient is there."""
        alone = len(self.scheduler.tasks[node.rank]) == 1
        return alone and node.shared is None and request.cancel_on is None

    def _is_alone(self, node: Node) -> bool:
        """Whether only one role lives on that node: while it is suspended nothing changes."""
        return len(self.scheduler.tasks[node.rank]) == 1

    def sleep(self, task: Task, seconds: float) -> None:
        due = self.elapsed + nanoseconds(seconds)
        heapq.heappush(self._timers, (due, id(task), task))
        timer = threading.Timer(seconds, self.transport.call_soon, [self._wake_sleepers])
        timer.daemon = True
        timer.start()

    def _wake_sleepers(self) -> None:
        with self.lock:
            while self._timers and self._timers[0][0] <= self.elapsed:
                _, _, task = heapq.heappop(self._timers)
                if not self.stopped:
                    self.scheduler.resume(task, cause=WOKEN)
            self._drain()

    def meet(self, task: Task, meet: Meet) -> None:
        raise RunError("modelled collectives are available only in the simulator")

    def next_round(self, task: Task) -> bool:
        if self.leaving or self.stopped:
            self.records.note(task.node.rank, task.id, Cause(Kind.PARKED))
            self._park(task)
            return False
        if self._holds(task.node):
            self.records.note(task.node.rank, task.id, Cause(Kind.PAUSED))
            self.paused.append(task)
            return False
        return True

    def _holds(self, node: Node) -> bool:
        """Whether a pause holds that worker before its present round."""
        first = self._pause_at
        return first is not None and node.round >= (
            first if isinstance(first, int) else first.get(node.rank, 0)
        )

    def _park(self, task: Task) -> None:
        self.parked.append(task)
        if self.leaving:
            self.finished = True
        self.changed.notify_all()

    def waited(self, task: Task) -> None:
        if self.records.traces:
            self.records.waits(task.node.rank)

    def resumed(self, task: Task, cause: Cause | None) -> None:
        records = self.records
        if records.journals and cause is not None:
            records.note(task.node.rank, task.id, cause)
        if records.waiting_since and task.id == 0:
            records.waits_no_more(task.node.rank)

    def noticed(self, node: Node, peer: int) -> None:
        # The rounds that it took part in decide who a node's peers are, so they are kept too.
        kind = Kind.DEPARTURE if self._running else Kind.ABSENT
        self.records.note(node.rank, 0, Cause(kind, peer, node.rounds_of.get(peer, -1)))

    def watched(self, node: Node, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        return coroutine if self._watch is None else self._watch(node, coroutine)
