"""Move the tensors of synchronous methods with torch.distributed's backends.

Methods queue their operations, and the training thread issues them in that order, which is the same
on all ranks. It waits for an operation only when the worker cannot continue without it, so tensors
stay on their device and transfers overlap with the following steps.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor, distributed

from .... import methods
from ....compression import Compressed
from ....core.messages import codec_of, message
from ....core.suspensions import Group, Meet
from ....engine.tasks import Task
from ....methods.capabilities import all_gathers, gossip_message
from ....topology import Neighbors
from ....util.torch_private import END_COALESCING, START_COALESCING
from ...host.process_groups import ip_of
from ...rendezvous.rendezvous import Rendezvous
from .backends import Backends
from .channel import Channel, RankGone

DEFAULT_BACKENDS = {"cuda": "nccl"} if distributed.is_nccl_available() else {}
"""The default backend by device type. CPUs have none: offbeat's transport is faster than Gloo."""

Completion = Callable[[], None]
"""Waits for an operation and hands its result to the worker."""


@message
class Scalars:
    """A gossip message's numbers, which go over the channel while its tensors use the backend."""

    values: Tensor  # float64


def default_backend(job: Rendezvous, device: torch.device, *, allowed: bool) -> str | None:
    """Return the backend if all ranks allow it and have separate accelerators. All must call it."""
    name = DEFAULT_BACKENDS.get(device.type, "") if allowed else ""
    device_id = torch.cuda.get_device_properties(device).uuid if device.type == "cuda" else job.rank
    choices = set(job.exchange("device", f"{name} {device_id}").values())
    has_same_backend = {text.partition(" ")[0] for text in choices} == {name}
    has_separate_devices = len(choices) == job.size
    return name if name and has_same_backend and has_separate_devices else None


class TorchCollectives(Backends):
    """The backends of one rank, and its operations in progress. Creating it is a collective."""

    def __init__(self, channel: Channel, job: Rendezvous, name: str, device: torch.device) -> None:
        self._channel, self._host = channel, channel.host
        super().__init__(
            job,
            name,
            device,
            ip=ip_of(self._host.transport.addresses[-1]),
            timeouts=dict.fromkeys(("host", "device"), channel.timeout),
            label=f"rank {channel.rank}",
        )
        self._queued: deque[Callable[[], Completion]] = deque()
        """The operations that are not issued yet. Calling one issues it."""
        self._issued: deque[Completion] = deque()
        method = self._host.scheduler.method
        # With Gloo, leave gossip and all-gathers to offbeat's transport: it is faster, and a wait
        # for Gloo's sends and receives cannot be interrupted.
        self._gossip_type = None if name == "gloo" else gossip_message(method)
        self._carries_all_gathers = name != "gloo" and all_gathers(method)
        # AllReduceSGD's steps begin with a CPU collective, which already detects failed ranks.
        self._waits_on_host = type(method) is not methods.AllReduceSGD
        self._sources: Collection[int] = ()
        """The neighbors that the worker receives from in this round."""
        self._unsent_to = set[int]()
        """The neighbors that the worker has yet to send to in this round."""
        self._outgoing: dict[int, Any] = {}
        self._host.executor.on_meet = self._queue_mean
        self._backend("host", self._everyone)  # Connect now, while all ranks are here.
        self._backend("device", self._everyone)
        if self._gossip_type is not None:
            # Gossip involves only some ranks, but all must take part in the first operation.
            self.broadcast(torch.zeros(1, device=device))

    def start_mean(self, values: Tensor, group: Group | None = None) -> Callable[[], None]:
        size = len(self._everyone if group is None else group)
        # Count the bytes that a ring all-reduce sends.
        self._host.records.bytes_sent += 2 * values.nbytes * (size - 1) // size
        return super().start_mean(values, group)

    # Operations of the method, which are queued under the host's lock

    def _queue_mean(self, task: Task, meet: Meet) -> None:
        """Queue the mean that a task awaits. Its completion resumes the task with the result."""

        def issue() -> Completion:
            return functools.partial(complete, self.start_mean(meet.values, meet.group))

        def complete(wait: Callable[[], None]) -> None:
            wait()
            with self._host.lock:
                self._host.scheduler.resume(task, meet.values)
                self._host.drain()

        self._queued.append(issue)

    def begin_round(self, neighbors: Neighbors) -> None:
        """Record the neighbors with which the worker gossips in this round."""
        if self._gossip_type is not None:
            self._sources, self._unsent_to = sorted(neighbors.into), set(neighbors.out)
            self._queue_exchange_if_complete()

    def try_send(self, to: int, sent: Any) -> bool:
        """Take over a message from the worker if the backend carries its type, or return False."""
        if type(sent) is self._gossip_type:
            self._outgoing[to] = sent
            self._unsent_to.remove(to)
            self._queue_exchange_if_complete()
        elif not (self._carries_all_gathers and type(sent) is Compressed):
            return False
        elif to == (self.rank + 1) % self.size:
            # The worker sends this message to every rank, but one all-gather serves them all.
            self._queued.append(functools.partial(self._all_gather, sent))
        self._host.scheduler.mark_side_effect()
        self._host.records.sent[self.rank, to] += 1
        return True

    def _queue_exchange_if_complete(self) -> None:
        if not self._unsent_to:
            self._queued.append(functools.partial(self._exchange, self._outgoing, self._sources))
            self._outgoing = {}

    def _exchange(self, outgoing: dict[int, Any], sources: Collection[int]) -> Completion:
        """Issue a round's sends and receives as one group, so that they cannot deadlock."""
        assert self._gossip_type is not None
        kind, codec, host = self._gossip_type, codec_of(self._gossip_type), self._host
        x = host.scheduler.nodes[self.rank].parameters  # Every tensor field has this shape.
        sends: list[tuple[int, Tensor]] = []
        for to, sent in sorted(outgoing.items()):
            sends += ((to, getattr(sent, name)) for name in codec.tensors)
            if numbers := [getattr(sent, name) for name in codec.numbers]:
                host.router.send_control(to, Scalars(torch.tensor(numbers, dtype=torch.float64)))
        received = {rank: {name: torch.empty_like(x) for name in codec.tensors} for rank in sources}
        host.records.bytes_sent += sum(tensor.nbytes for _, tensor in sends)

        def issue(backend: Any) -> Any:
            START_COALESCING.of(backend)()  # As `batch_isend_irecv` does for a registered group.
            for to, tensor in sends:
                backend.send([tensor], to, 0)
            for source, fields in received.items():
                for tensor in fields.values():
                    backend.recv([tensor], source, 0)
            return END_COALESCING.of(backend)()

        if not (sends or received):
            return lambda: None
        wait = self._start("device", self._everyone, "its neighbors' parameters", issue)

        def complete() -> None:
            messages: dict[int, Any] = {}
            for source, tensors in received.items():
                fields: dict[str, Any] = dict(tensors)
                if codec.numbers:
                    what = f"rank {source}'s parameters"
                    scalars = self._channel.receive(Scalars, source, what, needs_loop=False)
                    fields.update(zip(codec.numbers, scalars.values.tolist(), strict=True))
                messages[source] = kind(**fields)
            wait()
            self._deliver(messages)

        return complete

    def _all_gather(self, sent: Compressed) -> Completion:
        """Issue an all-gather of compressed gradients, which then arrive as ordinary messages."""
        # Send bytes, since NCCL lacks some integer types. Put the wider field first, for alignment.
        names = sorted(codec_of(Compressed).tensors, key=lambda name: -getattr(sent, name).itemsize)
        fields: list[Tensor] = [getattr(sent, name).to(self._device) for name in names]
        data = torch.cat([field.reshape(-1).view(torch.uint8) for field in fields])
        rows = [torch.empty_like(data) for _ in self._everyone]
        self._host.records.bytes_sent += data.nbytes * (self.size - 1)
        wait = self._start(
            "device", self._everyone, "an all-gather", lambda b: b.allgather([rows], [data])
        )

        def unpack(row: Tensor) -> Compressed:
            parts = zip(names, fields, row.split([field.nbytes for field in fields]), strict=True)
            return Compressed(**{n: part.view(f.dtype).view(f.shape) for n, f, part in parts})

        def complete() -> None:
            wait()
            self._deliver({r: unpack(row) for r, row in enumerate(rows) if r != self.rank})

        return complete

    def _deliver(self, messages: dict[int, Any]) -> None:
        host = self._host
        with host.lock:
            for source, arrived in messages.items():
                host.router.receive(source, self.rank, arrived, host.elapsed)
            host.drain()

    # Making progress

    def has_work(self) -> bool:
        return bool(self._queued or self._issued)

    def advance(self, until: Callable[[], object] = lambda: False) -> None:
        """Issue the queued operations, and complete them oldest first until `until()` is true."""
        while True:
            while self._queued:
                self._issued.append(self._queued.popleft()())
            if not self._issued or until():
                return
            self._issued.popleft()()

    def close(self, *, succeeded: bool) -> None:
        self._queued.clear()
        self._issued.clear()
        super().close(succeeded=succeeded)

    def _before_blocking(self) -> None:
        self._host.transport.hand_over()  # Other ranks may need an answer while this one waits.

    def _require_peers(self, what: str) -> None:
        self._channel.require_alive()
        if gone := sorted(self._host.router.departed):
            raise RankGone(
                f"rank {gone[0]} disconnected while {self._label} was waiting for {what}"
                + self._channel.refusal()
            )
