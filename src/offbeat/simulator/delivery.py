"""Simulated message delivery, from the sender to the receiver's mailbox.

`Post.send` wraps a message in a `Transfer`, which waits in `Queues` if the network is busy. When it
begins, the network model gives its arrival time, and an event at that time delivers it. A *host* is
the machine that a node runs on. Messages within a host use no network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from ..cluster import Cluster
from ..core.messages import SHARED_SIZE, Codec, codec_of
from ..core.trace import DELIVERED, LOST, Trace
from ..engine.clock import SECOND, VirtualClock
from ..engine.scheduler import Scheduler
from ..tensors.vectors import Cloner
from .network import Outages, network_of
from .transfer_queues import Queues, Transfer


class Link:
    """The FIFO of messages in flight from one node to another."""

    __slots__ = ("broken", "last", "queue", "waiting")

    def __init__(self) -> None:
        self.queue: deque[Transfer] = deque()
        """The transfers that have begun but not arrived."""
        self.waiting = 0
        """The number of transfers that have not begun."""
        self.last = 0
        """The arrival time of the last transfer in `queue`, in nanoseconds."""
        self.broken = False
        """Whether its messages are lost, because the sender crashed or either end has rejoined."""


class Post:
    """Delivers messages between nodes through the network model.

    Args:
        hosts: the host of each node, by rank.
        servers: the server ranks. If `cluster.server_work` is set, each server spends time on every
            incoming message, one at a time.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: VirtualClock,
        scheduler: Scheduler,
        trace: Trace,
        hosts: Sequence[int],
        servers: range,
    ) -> None:
        self.clock = clock
        self.scheduler = scheduler
        self.trace = trace
        self.hosts = hosts
        self.network = network_of(cluster, max(hosts) + 1)
        self.size_of: Callable[[Codec, Any], int] = Codec.size
        self.build: Callable[[int], None] | None = None
        """Creates a receiver that does not exist yet, if workers are built on demand."""
        self._clone = Cloner().clone
        self.bytes_sent = 0
        self.sent_by = [0] * len(hosts)
        """Each node's share of `bytes_sent`."""
        self.lost: list[tuple[int, int, Any]] = []
        self._outages = Outages(cluster, max(hosts) + 1)
        self._queues = Queues(self.network, self._outages, clock, self._begin_waiting)
        self._links: dict[tuple[int, int], Link] = {}
        self._former: list[Link] = []
        """The broken links to and from earlier incarnations of nodes that rejoined."""
        self._ns_per_byte = cluster.server_work * SECOND  # A server's processing time.
        self._servers = servers if cluster.server_work > 0 else range(0)
        self._worked_on: dict[int, deque[tuple[int, Any]]] = {rank: deque() for rank in servers}
        """For each server, the (source, message) pairs that have arrived and await processing."""
        self._processor_free = dict.fromkeys(servers, 0)
        """The time at which each server will have processed those messages."""

    @property
    def under_way(self) -> list[tuple[int, int, Any]]:
        """The messages that have not reached a mailbox yet, as (source, to, message)."""
        links = [*self._links.values(), *self._former]
        begun = [(t.source, t.to, t.message) for link in links for t in link.queue]
        waiting = [(t.source, t.to, t.message) for t in self._queues]
        arrived = [
            (source, server, message)
            for server, queue in self._worked_on.items()
            for source, message in queue
            if message is not None
        ]
        return begun + waiting + arrived

    def share(self, frozen: Any, original: Any) -> None:
        """Make `send` deliver `frozen` without copying it, and time it like its `original`."""
        # A size from `TimedModel.declare` belongs to the original's tensors, so look it up now.
        size = vars(original).get(SHARED_SIZE) or self.size_of(codec_of(type(original)), original)
        vars(frozen)[SHARED_SIZE] = size

    def send(self, source: int, to: int, message: Any) -> None:
        if not 0 <= to < len(self.hosts):
            raise ValueError(f"there is no node {to}; nodes are 0 to {len(self.hosts) - 1}")
        codec = codec_of(type(message))
        copy, size = message, message.__dict__.get(SHARED_SIZE)
        if size is None:
            copy, size = codec.copy(message, self._clone), self.size_of(codec, message)
        here, there = self.hosts[source], self.hosts[to]
        link = self._links.get((source, to))
        if link is None:
            link = self._links[source, to] = Link()
        self._submit(Transfer(source, to, copy, size, self.clock.now, here, there, link))

    def _submit(self, transfer: Transfer) -> None:
        if transfer.here != transfer.there:
            self.bytes_sent += transfer.size
            self.sent_by[transfer.source] += transfer.size
            if self._queues.must_wait(transfer):
                transfer.link.waiting += 1
                self._queues.put(transfer)
                return
        self._begin(transfer)

    def _begin_waiting(self, transfer: Transfer) -> None:
        transfer.link.waiting -= 1
        self._begin(transfer)

    def _begin(self, transfer: Transfer) -> None:
        link, now = transfer.link, self.clock.now
        transfer.begun, link.last = self.network.transfer(
            transfer.here, transfer.there, transfer.size, now
        )
        link.queue.append(transfer)
        self.clock.at(link.last, self._arrive, link)

    def _arrive(self, link: Link) -> None:
        transfer = link.queue.popleft()
        source, to, message = transfer.source, transfer.to, transfer.message
        if self.build is not None and to not in self.scheduler.nodes:
            self.build(to)
        arrives = to in self.scheduler.nodes and not link.broken
        self._record(transfer, DELIVERED if arrives else LOST)
        if not arrives:
            self.lost.append((source, to, message))
        elif to in self._servers:
            self._start_processing(to, source, message, transfer.size)
        else:
            self.scheduler.deliver(to, source, message)
            self.scheduler.drain()

    def _record(self, transfer: Transfer, outcome: int) -> None:
        kind = self.trace.kind(type(transfer.message).__name__)
        row = (
            transfer.source,
            transfer.to,
            kind,
            transfer.size,
            transfer.sent,
            transfer.begun,
            self.clock.now,
            outcome,
        )
        self.trace.rows["messages"].append(row)

    # Processing time on servers

    def _start_processing(self, server: int, source: int, message: Any, size: int) -> None:
        begin = max(self.clock.now, self._processor_free[server])
        end = self._processor_free[server] = begin + round(size * self._ns_per_byte)
        self.trace.rows["work"].append((server, begin, end))
        self._worked_on[server].append((source, message))
        self.clock.at(end, self._worked, server)

    def _worked(self, server: int) -> None:
        """Deliver the message that a server has just finished processing."""
        source, message = self._worked_on[server].popleft()
        if message is not None:  # None if it was lost in the meantime.
            self.scheduler.deliver(server, source, message)
            self.scheduler.drain()

    # Departures and rejoins

    def disconnect(self, rank: int, *, crashed: bool) -> None:
        """Handle a node's departure. If it crashed, its messages in flight are lost."""
        if crashed:
            for (source, _), link in self._links.items():
                link.broken |= source == rank
            self._drop_waiting(rank)
        self._drop_work(server=rank)

    def _drop_waiting(self, source: int) -> None:
        """Discard the messages that `source` has not begun to transmit."""
        for transfer in self._queues.drop(source):
            transfer.link.waiting -= 1
            transfer.begun = self.clock.now
            self._record(transfer, LOST)
            self.lost.append((source, transfer.to, transfer.message))

    def _drop_work(self, server: int | None = None, source: int | None = None) -> None:
        """Discard the messages awaiting processing that are at `server` or from `source`."""
        for receiver, queue in self._worked_on.items():
            for index, (sender, message) in enumerate(queue):
                if message is not None and (receiver == server or sender == source):
                    queue[index] = (sender, None)  # Keep the entry for its `_worked` event.
                    self.lost.append((sender, receiver, message))

    def departure_notice_time(self, rank: int, other: int, *, crashed: bool) -> int:
        """Return when `other` detects that `rank` has just departed.

        If `rank` left without crashing, this is after its last message arrives.
        """
        here, there, now = self.hosts[rank], self.hosts[other], self.clock.now
        link = self._links.get((rank, other))
        last_arrival = now if link is None or crashed else link.last
        notice_arrival = self._outages.end(here, there, now) + self.network.latency(here, there)
        # Add a nanosecond, so that the notice never overtakes the last message.
        return max(notice_arrival, last_arrival + 1)

    def pending_until(self, rank: int, other: int) -> int | None:
        """Return when to check again if a message from `rank` to `other` is pending, or None."""
        link = self._links.get((rank, other))
        if link is not None and not link.broken and (link.waiting or link.queue):
            here, there = self.hosts[rank], self.hosts[other]
            return max(self._queues.ready_at(here, there), link.last) + 1
        if any(source == rank for source, _ in self._worked_on.get(other, ())):
            return self._processor_free[other] + 1
        return None

    def reset_links(self, rank: int) -> None:
        """Discard all messages to and from the previous incarnation of a node that rejoins."""
        for pair in [pair for pair in self._links if rank in pair]:
            link = self._links.pop(pair)
            link.broken = True
            self._former.append(link)
        self._former = [link for link in self._former if link.queue or link.waiting]
        self._drop_waiting(rank)
        self._drop_work(source=rank)
        self.lost += self.scheduler.forget(rank)
