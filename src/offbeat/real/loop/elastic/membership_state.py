"""The membership of a job, as a deterministic function of the events in its log.

`JobLog` passes each entry to `apply`, and `Member` carries out the *effects* that it returns:
removals, and deliveries of a completed barrier or of a *verdict*, which is the `Quorum`'s answer to
a worker's request.

A process begins as "connecting". It becomes "connected" and then a "founder" if training has yet to
start, and otherwise a "joiner". It ends as "done" or is removed. If a worker is sharded, most of
its events take effect only when all of its shards have logged them; see `Shards`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from ....collectives.elastic import Quorum, Request, Verdict
from ....collectives.elastic.quorum import ADMIT
from .shards import Endpoint, Shards

FINISHED_REASON = "the other ranks have finished training; to train again, start a new store"
DISCONNECTED_REASON = "other ranks cannot reach it"


class Entry(NamedTuple):
    """One record of the log. Without events, it is a heartbeat."""

    rank: int
    token: str
    """Together with `shard`, identifies the process that wrote the entry."""
    cursor: int
    """The number of entries that the process had read."""
    events: list[list[Any]]
    """Each event is the name of a `MembershipState._on_*` method followed by its arguments."""
    shard: int = 0


@dataclass(kw_only=True)
class Process:
    """One incarnation of a worker. If it is sharded, its processes share the token."""

    rank: int
    token: str
    incarnation: int
    shards: Shards
    role: Literal["connecting", "connected", "founder", "joiner", "done"] = "connecting"
    first_step: int = -1
    """The number of steps that a joiner missed."""
    is_finite: bool = True
    """Whether its model was finite when it reached its latest barrier."""


class Removal(NamedTuple):
    process: Process
    reason: str
    can_rejoin: bool
    """Whether it helps to restart just this process. If not, `reason` says what to do."""


class Barrier(NamedTuple):
    """A completed barrier."""

    number: int
    incarnations: dict[int, int]
    """The incarnation of each rank that takes part in the following collective."""
    non_finite: tuple[int, ...]


class Delivery(NamedTuple):
    process: Process
    content: Verdict | Barrier
    shard: int | None = None
    """The shard that receives it, or None for all shards."""


Effect = Removal | Delivery


@dataclass
class MembershipState:
    """The processes, quorum and barrier of a job.

    Every process applies the same entries to its own copy, so no rank is special.

    `processes` has every live worker, but the quorum knows only those that train or ask to. Its
    `members` take part in reductions, and its `ranks` also include those that wait to be admitted.
    It lists in `expelled` the ones that it has dropped for broken connections, which this class
    then removes. It is `lost` once it has no members, whether they have finished or failed.
    """

    size: int
    min_workers: int
    shards: int = 1
    """The number of processes of each worker."""
    length: int = 0
    """The number of entries applied."""
    processes: dict[int, Process] = field(default_factory=dict[int, Process])
    """The live processes, in order of registration."""
    registrations: dict[int, int] = field(default_factory=dict[int, int])
    """The number of times that each rank has registered, which is its next incarnation."""
    quorum: Quorum | None = None
    """None until training starts, and again after all state was lost."""
    starts: int = 0
    """The number of times that training has started."""
    on_one_machine: bool = False
    is_finished: bool = False
    arrived: dict[int, int] = field(default_factory=dict[int, int])
    """The step count of each rank that waits in a barrier."""
    effects: list[Effect] = field(default_factory=list[Effect])

    def apply(self, entry: Entry) -> list[Effect]:
        """Apply the next entry. The events of a removed process are ignored."""
        for name, *arguments in entry.events:
            if name == "register":
                self._register(entry, *arguments)
            elif (author := self.find(entry.rank, entry.token)) is not None:
                getattr(self, f"_on_{name}")(author, entry.shard, *arguments)
            self._check_progress()
        if (author := self.find(entry.rank, entry.token)) is not None:
            author.shards.cursors[entry.shard] = entry.cursor
        self.length += 1
        effects, self.effects = self.effects, []
        return effects

    def find(self, rank: int, token: str) -> Process | None:
        process = self.processes.get(rank)
        return process if process is not None and process.token == token else None

    def with_role(self, *roles: str) -> list[Process]:
        return [process for process in self.processes.values() if process.role in roles]

    def endpoints(self, shard: int) -> dict[int, tuple[int, Endpoint]]:
        """Return the incarnation and the endpoint of each rank's process for this shard."""
        return {
            rank: (process.incarnation, endpoint)
            for rank, process in self.processes.items()
            if (endpoint := process.shards.endpoints.get(shard)) is not None
        }

    def _register(self, entry: Entry, machine: str, addresses: str) -> None:
        rank = entry.rank
        if (process := self.find(rank, entry.token)) is None:
            if rank in self.processes:
                self._remove(self.processes[rank], "another process registered with the same rank")
            incarnation = self.registrations.get(rank, 0)
            self.registrations[rank] = incarnation + 1
            self.processes[rank] = process = Process(
                rank=rank, token=entry.token, incarnation=incarnation, shards=Shards(self.shards)
            )
        process.shards.endpoints[entry.shard] = Endpoint(machine, addresses)
        if self.is_finished:
            self._remove(process, FINISHED_REASON, can_rejoin=False)

    # Event handlers, which `apply` finds by name. `shard` is the shard that logged the event.
    # `Shards.gather` returns an empty list until all shards of the worker have logged it.

    def _on_connected(self, author: Process, shard: int) -> None:
        if author.shards.gather("connected", shard):
            author.role = "connected" if self.quorum is None else "joiner"

    def _on_start(self, author: Process, shard: int) -> None:
        if not author.shards.gather("start", shard):
            return
        founders = self.with_role("connected")
        for process in founders:
            process.role = "founder"
        self.quorum = Quorum(self.size, self.min_workers, tuple(p.rank for p in founders))
        machines = {endpoint.machine for p in founders for endpoint in p.shards.endpoints.values()}
        self.on_one_machine = len(machines) == 1
        self.starts += 1
        self._release_barrier(founders)

    def _on_request(self, author: Process, shard: int, fields: list[Any], steps: int) -> None:
        """Pass a worker's request to the quorum, and deliver the resulting verdicts."""
        assert self.quorum is not None
        kind, tag, epoch, peer, unheard = fields
        request = author.shards.merge(shard, Request(kind, tuple(tag), epoch, peer, tuple(unheard)))
        if request is None or author.role == "done":
            return
        if kind == "drop":  # It has non-finite values, and needs a peer's state.
            author.role = "joiner"
        replies = self.quorum.handle(author.rank, request)
        for _, verdict in replies:
            for rank in verdict.joiners if verdict.tag == ADMIT else ():
                self.processes[rank].first_step = steps
        self._deliver_verdicts(replies)

    def _on_lost(self, author: Process, shard: int, rank: int, incarnation: int) -> None:
        """Handle a broken connection. The quorum decides if the peer is one of its `ranks`."""
        peer, quorum = self.processes.get(rank), self.quorum
        if peer is None or peer.incarnation != incarnation or peer.role == "done":
            return
        if quorum is None or rank not in quorum.ranks:
            self._remove(peer, f"rank {author.rank} lost its connection to it")
        else:
            self._deliver_verdicts(
                quorum.handle(author.rank, Request("suspect", epoch=quorum.epoch, peer=rank))
            )

    def _on_remove(
        self, author: Process, shard: int, rank: int, incarnation: int, reason: str
    ) -> None:
        if rank in self.processes and self.processes[rank].incarnation == incarnation:
            self._remove(self.processes[rank], reason)

    def _on_arrive(self, author: Process, shard: int, steps: int, is_finite: bool) -> None:
        if finite_by_shard := author.shards.gather("arrive", shard, is_finite):
            self.arrived[author.rank], author.is_finite = steps, all(finite_by_shard)

    def _on_done(self, author: Process, shard: int, is_finite: bool) -> None:
        assert self.quorum is not None
        if not (finite_by_shard := author.shards.gather("done", shard, is_finite)):
            return
        author.role, author.is_finite = "done", all(finite_by_shard)
        self.quorum.min_workers -= 1  # A rank that has run out of data is not a failure.
        self._deliver_verdicts(self.quorum.remove(author.rank))

    def _on_exit(self, author: Process, shard: int) -> None:
        if self.is_finished:
            del self.processes[author.rank]  # Peers may still be reading its messages.
        else:
            self._remove(author, "it exited")

    def _remove(self, process: Process, reason: str, *, can_rejoin: bool = True) -> None:
        del self.processes[process.rank]
        self.arrived.pop(process.rank, None)
        self.effects.append(Removal(process, reason, can_rejoin))
        if self.quorum is not None:
            self._deliver_verdicts(self.quorum.remove(process.rank))

    def _deliver_verdicts(self, replies: list[tuple[int, Verdict]]) -> None:
        """Remove the workers that the quorum has expelled, and deliver verdicts to the others."""
        while self.quorum is not None and self.quorum.expelled:
            self._remove(self.processes[self.quorum.expelled.pop()], DISCONNECTED_REASON)
        for rank, verdict in replies:
            if (process := self.processes.get(rank)) is not None and process.role != "done":
                self.effects.append(Delivery(process, verdict, process.shards.recipient(verdict)))

    def _check_progress(self) -> None:
        """Release a complete barrier, or end training if no member is left."""
        if self.quorum is None or self.is_finished:
            return
        if self.arrived:
            # Do not wait for a rank that joined at this step: its loop starts after this call.
            steps, members = max(self.arrived.values()), self.quorum.members
            if all(r in self.arrived or self.processes[r].first_step >= steps for r in members):
                self._release_barrier([self.processes[rank] for rank in self.arrived])
                self.arrived = {}
        elif self.quorum.lost and (done := self.with_role("done")):  # No member is still training.
            self.is_finished = True
            self._release_barrier(done)
            for process in self.with_role("connecting", "joiner"):
                self._remove(process, FINISHED_REASON, can_rejoin=False)
        elif self.quorum.lost:  # All ranks that held the training state have failed.
            reason = f"{self.quorum.shortfall()}; restart all ranks from a checkpoint"
            self.quorum = None
            for process in self.with_role("joiner"):
                self._remove(process, reason, can_rejoin=False)

    def _release_barrier(self, processes: list[Process]) -> None:
        non_finite = tuple(p.rank for p in processes if not p.is_finite)
        barrier = Barrier(self.length, {p.rank: p.incarnation for p in processes}, non_finite)
        self.effects += [Delivery(process, barrier) for process in processes]
