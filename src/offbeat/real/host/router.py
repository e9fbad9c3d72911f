"""Message routing between the nodes of this process and other processes."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from ...core.messages import ATTACHMENT, codec_of, unpack
from ...core.node import Node
from ...core.trace import DELIVERED, FAULT_KINDS, LOST
from ...engine.scheduler import Scheduler
from ...util.errors import RunError
from ..transport.transport import Transport
from ..transport.wire.tls import TLS
from .lock import HostLock
from .records import Records

COORDINATOR = 0xFFFF_FFFF
"""The coordinator's host index. It is the highest, so all other hosts dial the coordinator."""

ENVELOPE = struct.Struct("<IIqI")
"""A frame's header: the sender, the receiver, the time of sending and the attachment's length.

The attachment follows, and then the message. An attachment is data for the runtime, not a method.
"""
_NO_NODE = 0xFFFF_FFFF
"""The destination of a control message, which is for the host rather than a node."""


class Router:
    """Owns the transport: addresses outgoing messages, and delivers messages and peer losses.

    Args:
        drain: Steps the roles that a delivery has resumed. Called under the lock.
        on_control_message: Called with each control message, without the lock.

    See `Host` for the other arguments.
    """

    def __init__(
        self,
        placement: Sequence[int],
        index: int,
        scheduler: Scheduler,
        host_lock: HostLock,
        records: Records,
        *,
        listen: str | Sequence[str],
        secret: bytes,
        tls: TLS | None,
        drain: Callable[[], None],
        on_tick: Callable[[], None],
        on_control_message: Callable[[int, Any], None],
    ) -> None:
        self.departed: set[int] = set()
        """Nodes whose process has disconnected."""
        self.on_departure: Callable[[int], None] = lambda rank: None
        """Called under the lock with each newly departed rank, before local nodes are notified."""
        self.will_be_replaced: Callable[[Sequence[int]], bool] = lambda ranks: False
        """Called with a failed process's ranks. If it returns True, local nodes aren't notified."""
        self.on_command: Callable[[memoryview], None] = lambda payload: None
        """Called in the transport thread with each message from the coordinator."""
        self.on_coordinator_lost: Callable[[], object] = lambda: None
        self._placement, self._index = placement, index
        self._scheduler, self._host_lock, self._records = scheduler, host_lock, records
        self._drain, self._on_control_message = drain, on_control_message
        self._early_messages: list[tuple[int, int, Any, int]] = []
        """Messages that arrived before the roles began, as (source, destination, message, time)."""
        self.transport = Transport(
            index,
            listen,
            secret,
            self._on_frame,
            self._on_lost,
            on_error=self._host_lock.fail,
            on_tick=on_tick,
            tick=0.02,
            tls=tls,
            terse=(COORDINATOR,),
        )

    def reset(self, absent: Iterable[int]) -> None:
        """Drop undelivered messages, and treat only `absent` as departed. Requires the lock."""
        self._early_messages.clear()
        self.departed = set(absent)

    def deliver_early(self) -> None:
        """Deliver the messages that arrived before the roles began. Requires the lock."""
        for source, to, message, sent in self._early_messages:
            self.receive(source, to, message, sent)
            self._drain()
        self._early_messages.clear()

    def send(self, node: Node, to: int, message: Any) -> None:
        """Deliver a copy of a message locally, or send it to the process of node `to`."""
        self._scheduler.mark_side_effect()
        if not 0 <= to < len(self._placement):
            raise ValueError(f"there is no node {to}; nodes are 0 to {len(self._placement) - 1}")
        codec, pair = codec_of(type(message)), (node.rank, to)
        host = self._placement[to]
        if host == self._index:
            self._records.sent[pair] += 1
            self._records.received[pair] += 1
            self._scheduler.deliver(to, node.rank, codec.copy(message))
            return
        packed, *tensors = codec.parts(message, self.transport.pool)
        attachment = message.__dict__.get(ATTACHMENT, b"")
        sent = time.perf_counter_ns() - self._records.began
        envelope = ENVELOPE.pack(node.rank, to, sent, len(attachment)) + attachment
        if to not in self.departed and self.transport.send(host, envelope + packed, *tensors):
            self._records.sent[pair] += 1
            self._records.bytes_sent += len(packed)
            for tensor in tensors:
                self._records.bytes_sent += tensor.nbytes
        else:
            self._records.message(node.rank, to, message, self._records.elapsed, LOST)

    def send_control(self, host: int, message: Any) -> None:
        """Send a control message to another process."""
        packed, *tensors = codec_of(type(message)).parts(message)
        envelope = ENVELOPE.pack(self._index, _NO_NODE, self._records.elapsed, 0)
        self.transport.send(host, envelope + packed, *tensors)

    # Events from the transport thread

    def _on_frame(self, host: int, parts: list[memoryview]) -> None:
        """Decode a frame, and pass it on as a command, a control message or a node's message."""
        if host == COORDINATOR:
            self.on_command(parts[0])
            return
        try:
            source, to, sent, attachment_size = ENVELOPE.unpack_from(parts[0])
            message_start = ENVELOPE.size + attachment_size
            message = unpack(parts, message_start)
        except (struct.error, ValueError, IndexError) as error:
            self._host_lock.fail(RunError(f"process {host} sent a malformed message: {error}"))
            return
        if attachment_size:
            vars(message)[ATTACHMENT] = bytes(parts[0][ENVELOPE.size : message_start])
        # Drop other references, so the buffer is freed when the receiver releases the message.
        del parts[:]
        if to == _NO_NODE:
            self._on_control_message(host, message)
            return
        with self._host_lock.lock:
            if self._host_lock.running:
                self.receive(source, to, message, sent)
                del message
                self._drain()
            else:
                self._early_messages.append((source, to, message, sent))

    def receive(self, source: int, to: int, message: Any, sent: int) -> None:
        """Count and deliver a node's message, which left at time `sent`. Requires the lock."""
        self._records.received[source, to] += 1
        node = self._scheduler.nodes.get(to)
        self._records.message(source, to, message, sent, LOST if node is None else DELIVERED)
        if node is not None:
            if not node.parameters.is_cpu:
                message = codec_of(type(message)).to(message, node.parameters.device)
            self._scheduler.deliver(to, source, message)

    def _on_lost(self, host: int, graceful: bool) -> None:
        if host == COORDINATOR:
            self.on_coordinator_lost()
            return
        kind = FAULT_KINDS.index("leave" if graceful else "crash")
        ranks = [rank for rank, node_host in enumerate(self._placement) if node_host == host]
        if graceful or not self.will_be_replaced(ranks):
            self._lose(ranks, kind)

    def _lose(self, ranks: Sequence[int], kind: int) -> None:
        """Notify every local node that `ranks` have departed."""
        with self._host_lock.lock:
            if self._host_lock.finished:
                return
            for rank in ranks:
                if rank not in self.departed:
                    self.on_departure(rank)
                self.departed.add(rank)
                self._records.fault(rank, kind)
                for local_node in list(self._scheduler.nodes):
                    self._scheduler.lose(local_node, rank)
                if self._host_lock.running:
                    self._drain()
            self._host_lock.changed.notify_all()
