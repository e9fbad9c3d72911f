"""Simulated crashes, departures, joins and slowdowns."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from ..cluster import Cluster, Fault
from ..core.method import ModelLost
from ..core.node import Node
from ..core.suspensions import GradientRequest
from ..core.trace import FAULT_KINDS, Trace
from ..engine.clock import VirtualClock, nanoseconds
from ..engine.scheduler import Scheduler
from ..engine.tasks import Task
from ..methods.elastic import min_workers_of
from ..training.experiment_setup import ExperimentSetup
from ..util.errors import Diverged, RunError
from .budget import GradientBudget
from .coordinator import Coordinator
from .delivery import Post
from .modelled_collectives import ModelledCollectives

NEVER = 1 << 62
"""A count of rounds that is never reached."""


class FaultTarget(Protocol):
    """The part of `Simulation` that `FaultSchedule` uses."""

    setup: ExperimentSetup
    clock: VirtualClock
    scheduler: Scheduler
    trace: Trace
    post: Post
    meetings: ModelledCollectives
    on_departure: Callable[[Node], None]

    @property
    def nodes(self) -> list[Node]: ...
    @property
    def has_ended(self) -> bool: ...
    def add_worker(self, rank: int, start: Tensor | None = None) -> Node: ...
    def cancelled(self, task: Task, request: GradientRequest) -> None: ...


class FaultSchedule:
    """Injects a cluster's scheduled faults into a simulation.

    A node that rejoins is a new incarnation, or "life". It starts from the current model, at a
    round that no worker has begun, and messages to or from its earlier life are discarded. Its
    sequences of minibatches and compute times continue where they stopped.
    """

    def __init__(self, simulation: FaultTarget, cluster: Cluster, budget: GradientBudget) -> None:
        self.departed: set[int] = set()
        self.leaving: set[int] = set()
        """The workers that will depart at the start of their next round."""
        self.slowed: dict[int, float] = {}
        """The factor by which each slowed worker's compute time is multiplied."""
        self._budget = budget
        self._simulation = simulation
        self._cluster = cluster
        self._lives: dict[int, int] = {}
        """The number of times that each node has rejoined."""
        self._requests: dict[int, int] = {}
        """The number of gradients that each departed node had requested."""
        self.coordinator: Coordinator | None = None
        if (minimum := min_workers_of(simulation.scheduler.method)) is not None:
            self.coordinator = Coordinator(
                cluster, minimum, simulation.clock, simulation.scheduler, simulation.post.network
            )

    def is_training(self, node: Node) -> bool:
        """Return False for a live worker that is waiting to join or has been evicted."""
        return self.coordinator is None or self.coordinator.is_training(node)

    def require_quorum(self) -> None:
        """Raise RunError if too few workers remain. Call this when no events are left."""
        if self.coordinator is None:
            return
        quorum = self.coordinator.quorum
        if quorum.diverged:
            raise Diverged(quorum.shortfall())
        if quorum.lost:
            raise RunError(f"{quorum.shortfall()}; keep at least one running in cluster.faults")
        if quorum.blocked:
            raise RunError(
                f"{quorum.shortfall()} and no more will join; lower min_workers or add a join to "
                "cluster.faults"
            )

    def begin(self) -> None:
        """Schedule the faults, and mark workers that join later as absent."""
        clock, cluster = self._simulation.clock, self._cluster
        absent = sorted(filter(cluster.begins_absent, {fault.rank for fault in cluster.faults}))
        for node in self._simulation.scheduler.nodes.values():
            if self.coordinator is None:
                node.first_round.update(dict.fromkeys(absent, NEVER))
            else:
                self.coordinator.attach(node)
        for fault in cluster.faults:
            clock.at(nanoseconds(fault.at), self._befall, fault)
            if fault.kind == "slow" and fault.until < float("inf"):
                clock.at(nanoseconds(fault.until), self._recover, fault.rank)

    def _befall(self, fault: Fault) -> None:
        """Apply a fault whose time has come, unless training has ended."""
        if self._simulation.has_ended:
            return
        if fault.kind != "join":  # A join is traced only if it succeeds.
            self._trace_fault(fault.rank, fault.kind, fault.factor)
        if fault.kind == "crash":
            self.depart(fault.rank, crashed=True)
        elif fault.kind == "leave":
            self.leaving.add(fault.rank)
            node = self._simulation.scheduler.nodes.get(fault.rank)
            if node is not None and not self.is_training(node):
                self.depart(fault.rank, crashed=False)  # It has no round to finish.
        elif fault.kind == "slow":
            self.slowed[fault.rank] = fault.factor
        else:
            try:
                self._join(fault.rank)
                self._trace_fault(fault.rank, fault.kind, fault.factor)
            except ModelLost as lost:
                self._simulation.setup.notes.append(
                    f"worker {fault.rank} could not join at {fault.at:g} s: {lost}"
                )
        self._simulation.scheduler.drain()

    def _recover(self, rank: int) -> None:
        if not self._simulation.has_ended:
            self.slowed.pop(rank, None)
            self._trace_fault(rank, "slow", 1.0)

    def _trace_fault(self, rank: int, kind: str, factor: float) -> None:
        row = (rank, self._simulation.clock.now, FAULT_KINDS.index(kind), factor)
        self._simulation.trace.rows["faults"].append(row)

    def depart(self, rank: int, *, crashed: bool) -> None:
        """Remove a node immediately. Its peers detect the departure after a network delay."""
        simulation = self._simulation
        scheduler, post = simulation.scheduler, simulation.post
        node = scheduler.nodes.get(rank)
        if node is None:
            return
        self.departed.add(rank)
        self.leaving.discard(rank)
        simulation.on_departure(node)
        self._requests[rank] = node.requests
        for task in scheduler.tasks[rank]:
            if isinstance(task.waiting, GradientRequest):
                simulation.cancelled(task, task.waiting)
        post.lost += [(source, rank, message) for source, message in scheduler.remove(rank)]
        post.disconnect(rank, crashed=crashed)
        life = self._lives.get(rank, 0)
        for other in list(scheduler.nodes):
            notice_time = post.departure_notice_time(rank, other, crashed=crashed)
            simulation.clock.at(notice_time, self._notice, (other, rank, life))
        simulation.meetings.lose(rank)
        if self.coordinator is not None:
            self.coordinator.detach(rank)

    def _notice(self, notice: tuple[int, int, int]) -> None:
        """Tell the node `other` that `rank` has departed, after its last message from `rank`."""
        other, rank, life = notice
        simulation = self._simulation
        if self._lives.get(rank, 0) != life:
            return  # `rank` has rejoined, and `_reconnect` has already told its peers.
        retry_at = simulation.post.pending_until(rank, other)
        if retry_at is not None:
            simulation.clock.at(retry_at, self._notice, notice)
            return
        simulation.scheduler.lose(other, rank)
        simulation.scheduler.drain()

    def _reconnect(self, rank: int) -> None:
        """Close the connections of a rejoining worker's previous incarnation."""
        simulation = self._simulation
        if rank in self.departed:
            self._lives[rank] = self._lives.get(rank, 0) + 1
            for other in simulation.scheduler.nodes:
                simulation.scheduler.lose(other, rank)
            simulation.post.reset_links(rank)

    def _join_elastic(self, rank: int, coordinator: Coordinator) -> None:
        """Start a worker that gets its state from a peer, over the network."""
        simulation = self._simulation
        self._reconnect(rank)
        self.departed.discard(rank)
        for other in simulation.scheduler.nodes.values():
            other.departed.discard(rank)
        node = simulation.add_worker(rank)
        coordinator.attach(node, joining=True)
        simulation.scheduler.begin(node)

    def _join(self, rank: int) -> None:
        """Add a worker with the current model, at a round that no other worker has begun."""
        simulation = self._simulation
        if rank in simulation.scheduler.nodes:
            self.leaving.discard(rank)  # It has not left yet, so cancel its departure.
            return
        if self.coordinator is not None:
            self._join_elastic(rank, self.coordinator)
            return
        nodes = simulation.nodes
        start = simulation.scheduler.method.model(nodes)
        self._reconnect(rank)
        node = simulation.add_worker(rank, start)
        self._copy_progress(node, nodes)
        self._budget.join(node)
        # Tell every node that this worker is present from that round on.
        for other in [*nodes, node]:
            other.first_round[rank] = node.round
            other.departed.discard(rank)
        self.departed.discard(rank)
        simulation.scheduler.begin(node)

    def _copy_progress(self, node: Node, peers: list[Node]) -> None:
        """Set a joining worker's round, counters and known departures from the live nodes."""
        workers = [peer for peer in peers if not peer.is_server]
        servers = [peer for peer in peers if peer.is_server]
        node.round = 1 + max((other.round for other in workers), default=-1)
        node.requests = self._requests.get(node.rank, 0)  # Continue its sequence of minibatches.
        node.samples = max((other.samples for other in workers), default=0)
        node.departed |= self.departed
        node.first_round.update(peers[0].first_round)
        if servers:
            node.versions = [server.version for server in servers]
        elif workers:  # Copy the versions of the worker that is furthest ahead.
            node.versions = list(max((other.versions for other in workers), key=min))
