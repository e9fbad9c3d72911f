"""The simulated coordinator of a method with `min_workers`.

With `min_workers`, workers commit each all-reduce through a coordinator, so that they agree on
which workers took part. A worker sends a `Request`, and the `Quorum` state machine answers with a
`Verdict` that lists the current workers. This module adds latency and network partitions.

`Quorum.members` take part in all-reduces, and those also in `loading` have yet to receive the
training state from a peer. Workers in `waiting` have asked to join, and are not members yet.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from ..cluster import Cluster
from ..collectives.elastic import COORDINATOR, Quorum, Request, Verdict
from ..collectives.elastic.quorum import PROBE
from ..core.node import Node
from ..engine.clock import VirtualClock, nanoseconds
from ..engine.elastic import ElasticWorker
from ..engine.scheduler import Scheduler
from .network import Network


class Coordinator:
    """Carries requests and verdicts between the workers and a `Quorum`.

    The coordinator never fails. It is located next to worker 0, and on the larger side of every
    partition. Control messages take one link latency and no bandwidth.
    """

    def __init__(
        self,
        cluster: Cluster,
        min_workers: int,
        clock: VirtualClock,
        scheduler: Scheduler,
        network: Network,
    ) -> None:
        ranks = range(cluster.workers)
        present = [rank for rank in ranks if not cluster.begins_absent(rank)]
        self.quorum = Quorum(cluster.workers, min_workers, tuple(present))
        self._clock, self._scheduler = clock, scheduler
        self._latency = [network.latency(rank, 0) for rank in ranks]
        # Worker 0 has no latency to itself, so give it that of its nearest peer.
        self._latency[0] = min(self._latency[1:], default=0)
        self._connected: dict[int, Node] = {}
        """The node that last sent a request as each rank. A worker that rejoins is a new node."""
        self._due: dict[int, deque[Callable[[], None]]] = {}
        """Deliveries by arrival time. Sharing one event keeps simultaneous ones in order."""
        self._partitions: list[tuple[int, int, set[int]]] = []
        """The start and end of each outage, and its smaller side, which is cut off."""
        for outage in sorted(cluster.outages, key=lambda outage: outage.at):
            isolated = set(outage.isolated)
            minority = min(isolated, set(ranks) - isolated, key=len)
            self._partitions.append((nanoseconds(outage.at), nanoseconds(outage.until), minority))
            clock.at(nanoseconds(outage.at), self._evict_unreachable, None)

    def attach(self, node: Node, *, joining: bool = False) -> None:
        """Connect a worker whose roles have not started."""
        send_request = partial(self._send_request, node)
        node.elastic = ElasticWorker(
            self._scheduler, node, send_request, joining, self.quorum.members
        )

    def detach(self, rank: int) -> None:
        """Close the connection of a worker that crashed or left."""
        self._send(rank, partial(self._remove, rank))

    def is_training(self, node: Node) -> bool:
        """Return whether a worker is a member and holds the training state."""
        joining = node.elastic is not None and node.elastic.joining
        return not joining and node.rank in self.quorum.members

    def _send_request(self, node: Node, request: Request) -> None:
        self._send(node.rank, partial(self._handle, node, request))

    def _handle(self, node: Node, request: Request) -> None:
        self._connected[node.rank] = node
        self._reply(self.quorum.handle(node.rank, request))
        if self._partitions:
            self._evict_unreachable()

    def _remove(self, rank: int) -> None:
        self._reply(self.quorum.remove(rank))

    def _reply(self, replies: list[tuple[int, Verdict]]) -> None:
        """Send each verdict to its worker. Probes are answered here, on the worker's behalf."""
        for rank, verdict in replies:
            if verdict.tag == PROBE:  # The quorum asks a worker which of its links are broken.
                self._send(rank, partial(self._report, rank, verdict.epoch))
            else:
                self._send(rank, partial(self._deliver, self._connected[rank], verdict))

    def _report(self, rank: int, poll: int) -> None:
        """Answer the quorum's probe with the peers that a worker cannot hear from."""
        if (node := self._scheduler.nodes.get(rank)) is not None:
            self._send_request(
                node, Request("report", epoch=poll, unheard=tuple(sorted(node.departed)))
            )

    def _deliver(self, node: Node, verdict: Verdict) -> None:
        if self._scheduler.nodes.get(node.rank) is node:
            self._scheduler.deliver(node.rank, COORDINATOR, verdict)
            self._scheduler.drain()

    def _send(self, rank: int, delivery: Callable[[], None]) -> None:
        """Call `delivery` when a control message to or from `rank` would arrive."""
        arrival = self._reachable_at(rank) + self._latency[rank]
        if arrival not in self._due:
            self._due[arrival] = deque()
            self._clock.at(arrival, self._arrive, arrival)
        self._due[arrival].append(delivery)

    def _arrive(self, arrival: int) -> None:
        deliveries = self._due[arrival]
        while deliveries:
            deliveries.popleft()()
        del self._due[arrival]

    def _reachable_at(self, rank: int) -> int:
        """Return the earliest time from now at which no partition cuts a worker off."""
        when = self._clock.now
        for start, end, minority in self._partitions:
            if start <= when < end and rank in minority:
                when = end
        return when

    def _evict_unreachable(self, _: None = None) -> None:
        """Remove partitioned workers that delay a reduction, if the rest can then continue."""
        quorum, now = self.quorum, self._clock.now
        cut_off = {r for start, end, side in self._partitions if start <= now < end for r in side}
        if not cut_off:
            return
        # Always evict cut-off workers that are waiting to join. Evict cut-off members only if
        # enough workers would remain, and one of those holds the training state.
        evicted = cut_off & quorum.waiting
        remaining = {*quorum.members, *quorum.waiting} - cut_off
        state_holders = remaining - quorum.waiting - quorum.loading.keys()
        if quorum.reducing and state_holders and len(remaining) >= quorum.min_workers:
            evicted = cut_off
        for rank in sorted(evicted):
            self._remove(rank)
