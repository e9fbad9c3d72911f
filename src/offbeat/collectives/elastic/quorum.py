"""The coordinator's side of elastic training: tracks members and commits reductions.

With `min_workers`, workers may fail and join during training. The *members* are the workers that
take part in reductions. Each sends `Request`s to the quorum and acts on the `Verdict`s that it gets
back (see `worker.py`). A worker that joins waits until a member, its *donor*, admits it between two
rounds and sends it the training state.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from ...util.errors import Failure
from ..algorithm import Tag
from .links import Links

COORDINATOR = -1
"""The source rank of verdicts in a worker's mailbox."""
# These tags mark the verdicts that answer "join", "admit" and "serve" instead of a reduction.
JOIN: Tag = (-1, 0)
ADMIT: Tag = (-1, 1)
SERVE: Tag = (-1, 2)
PROBE: Tag = (-1, 3)
"""The tag of a verdict that polls a worker for its unreachable peers (see `links.py`).

Its `epoch` holds the poll's number, which the worker's process repeats in its "report".
"""


class Request(NamedTuple):
    """A control message from a worker. Those that wait for a decision get one verdict.

    - "enter": the worker started reduction `tag` with the members of `epoch`.
    - "done": it has the result of that attempt.
    - "suspect": it has lost its connection to `peer`.
    - "report": it does not hear from the peers `unheard`.
    - "join": it needs the training state.
    - "drop": it has non-finite values, so it leaves the members and joins again.
    - "admit": it is between two rounds and can send its state to the waiting workers.
    - "serve": it keeps its state unchanged until they have it, or have failed.
    - "ready": it received the state that was sent in `epoch`.
    """

    kind: Literal["enter", "done", "suspect", "report", "join", "drop", "admit", "serve", "ready"]
    tag: Tag = JOIN
    epoch: int = 0
    peer: int = -1
    unheard: tuple[int, ...] = ()


class Verdict(NamedTuple):
    """The coordinator's reply, with the current membership."""

    tag: Tag
    accepted: bool
    epoch: int
    members: tuple[int, ...]
    joiners: tuple[int, ...] = ()
    """Workers that need the recipient's state."""


Replies = list[tuple[int, Verdict]]


@dataclass
class _Attempt:
    """The members that have started a reduction in this epoch, and those that have its result."""

    entered: list[int] = field(default_factory=list[int])
    done: set[int] = field(default_factory=set[int])


@dataclass
class Quorum:
    """A deterministic state machine that turns requests and failures into verdicts.

    A reduction commits once every member has its result. Each membership change starts a new
    *epoch* and rejects all uncommitted attempts. Requests and verdicts must be delivered in order
    for each worker.

    Args:
        workers: the number of ranks.
        min_workers: nothing commits with fewer workers, counting those that are waiting to join.
        members: the workers that start with the training state.
    """

    workers: int
    min_workers: int
    members: tuple[int, ...]
    epoch: int = 0
    waiting: set[int] = field(default_factory=set[int])
    """Workers that have asked to join and have not been admitted yet."""
    loading: dict[int, tuple[int, int]] = field(default_factory=dict[int, tuple[int, int]])
    """The donor and admission epoch of each member that has not received its state yet."""
    expelled: list[int] = field(default_factory=list[int])
    """Workers that were removed for their broken connections. The coordinator pops them."""
    dropped: dict[int, int] = field(default_factory=dict[int, int])
    """The number of non-finite contributions of each worker that had any."""
    diverged: bool = False
    """Whether the state was `lost` because its last holder had non-finite values."""
    _attempts: dict[Tag, _Attempt] = field(default_factory=dict[Tag, _Attempt])
    _serving: set[int] = field(default_factory=set[int])
    """Donors that are waiting for their state transfers to end."""
    _links: Links = field(default_factory=Links)

    def __post_init__(self) -> None:
        self.members = tuple(sorted(self.members))
        if len(self.members) < self.workers:
            self.epoch = max(self.epoch, 1)  # Epoch 0 always includes every rank.

    @property
    def reducing(self) -> bool:
        """Whether a member is waiting for a reduction."""
        return bool(self._attempts)

    @property
    def blocked(self) -> bool:
        """Whether a reduction cannot commit until more workers join."""
        return self.reducing and self._available_count < self.min_workers

    @property
    def lost(self) -> bool:
        """Whether no member holds the training state."""
        return not self.members

    @property
    def ranks(self) -> set[int]:
        """The members and the workers that are waiting to join."""
        return {*self.members, *self.waiting}

    @property
    def _available_count(self) -> int:
        return len(self.members) + len(self.waiting)

    def shortfall(self) -> str:
        """Describe why training cannot continue when `blocked` or `lost`."""
        if self.diverged:
            ranks = ", ".join(map(str, self.dropped))
            return (
                f"{Failure.DIVERGED}: no worker with finite values remains "
                f"(dropped, in this order: {ranks})"
                "; check the data or lower the learning rate"
            )
        if self.lost:
            return "all workers that held the training state have failed or left"
        return (
            f"min_workers is {self.min_workers}, but only {self._available_count} of "
            f"{self.workers} workers {'is' if self._available_count == 1 else 'are'} available"
        )

    def notes(self) -> list[str]:
        """Describe the dropped contributions."""
        return [
            f"worker {rank} had non-finite values; {count} of its contributions "
            f"{'was' if count == 1 else 'were'} dropped"
            for rank, count in self.dropped.items()
        ]

    def handle(self, rank: int, request: Request) -> Replies:
        """Process a request from `rank` and return the verdicts to send, as (rank, verdict)."""
        return self._handle(rank, request) + self._follow_up()

    def remove(self, rank: int) -> Replies:
        """Remove a worker that failed, left or is unreachable. If it is alive, it will rejoin."""
        return self._remove(rank) + self._follow_up()

    def _handle(self, rank: int, request: Request) -> Replies:
        kind, tag, epoch, peer, unheard = request
        if kind in ("join", "drop"):
            replies = self._drop(rank) if kind == "drop" else []
            if rank not in self.members:
                self.waiting.add(rank)
            return replies + self._commit()
        if kind == "suspect":
            self._handle_suspect(rank, peer, epoch)
            return []
        if kind == "report":
            self._links.answer(rank, epoch, unheard)
            return []
        if kind == "serve":
            self._serving.add(rank)
            return []
        if kind == "admit":
            return self._admit(rank)
        if kind == "ready":
            return self._handle_ready(rank, epoch)
        return self._handle_attempt(rank, kind, tag, epoch)

    def _handle_suspect(self, rank: int, peer: int, epoch: int) -> None:
        """Record the broken connection between `rank` and `peer`, for `_follow_up` to resolve."""
        # Ignore a report from an earlier epoch, unless it concerns a state transfer between these
        # two workers that is still in progress.
        lost_its_donor = self.loading.get(rank) == (peer, epoch)
        lost_its_joiner = self.loading.get(peer) == (rank, epoch)
        if epoch == self.epoch or lost_its_donor or lost_its_joiner:
            self._links.cut(rank, peer)

    def _handle_ready(self, rank: int, epoch: int) -> Replies:
        """Complete the join of a worker that has received the state sent in `epoch`."""
        _, admission_epoch = self.loading.get(rank, (None, None))
        if admission_epoch != epoch:  # The state is from a transfer that was abandoned.
            return []
        del self.loading[rank]
        return [(rank, self._verdict(JOIN, accepted=True))]

    def _handle_attempt(self, rank: int, kind: str, tag: Tag, epoch: int) -> Replies:
        """Record that a member has started ("enter") or finished ("done") a reduction."""
        # An outdated "done" needs no reply, because it was rejected when its epoch ended.
        if epoch != self.epoch or rank not in self.members:
            return [(rank, self._verdict(tag, accepted=False))] if kind == "enter" else []
        if kind == "enter":
            self._attempts.setdefault(tag, _Attempt()).entered.append(rank)
            return []
        self._attempts[tag].done.add(rank)
        return self._commit()

    def _follow_up(self) -> Replies:
        """Resolve broken connections, and release the donors whose transfers have ended."""
        replies: Replies = []
        while self._links.broken:
            probe = Verdict(PROBE, False, self._links.poll, self.members)
            replies += [(rank, probe) for rank in self._links.workers_to_poll(self.ranks)]
            holders = {*self.members} - self.loading.keys()
            if (culprit := self._links.culprit(holders)) is None:
                break
            self.expelled.append(culprit)
            replies += self._remove(culprit)
        if self._serving:
            released = self._serving - {donor for donor, _ in self.loading.values()}
            self._serving -= released
            replies += [(rank, self._verdict(SERVE, accepted=True)) for rank in sorted(released)]
        return replies

    def _drop(self, rank: int) -> Replies:
        """Remove a member that had non-finite values, and count that in `dropped`."""
        self.dropped[rank] = self.dropped.get(rank, 0) + 1
        if rank not in self.members:
            return []
        replies = self._remove(rank)
        self.diverged = self.lost
        return replies

    def _remove(self, rank: int) -> Replies:
        """Remove a worker. If it was a donor, the workers that it was serving must join again."""
        if rank in self.waiting:
            self.waiting.remove(rank)
            return [(rank, self._verdict(JOIN, accepted=False))]
        if rank not in self.members:
            return []
        without_state = [
            joiner for joiner, (donor, _) in self.loading.items() if rank in (joiner, donor)
        ]
        for joiner in without_state:
            del self.loading[joiner]
        replies = self._start_epoch(set(self.members) - {rank, *without_state})
        return replies + [(joiner, self._verdict(JOIN, accepted=False)) for joiner in without_state]

    def _admit(self, donor: int) -> Replies:
        """Make all waiting workers members, and tell `donor` to send them its state."""
        # The donor has finished all reductions that it started, and none commits without it. Its
        # state therefore reflects exactly the committed reductions.
        if donor not in self.members or not self.waiting:
            return [(donor, self._verdict(ADMIT, accepted=False))]
        joiners = tuple(sorted(self.waiting))
        self.waiting.clear()
        replies = self._start_epoch({*self.members, *joiners})
        self.loading.update(dict.fromkeys(joiners, (donor, self.epoch)))
        return [*replies, (donor, self._verdict(ADMIT, accepted=True)._replace(joiners=joiners))]

    def _start_epoch(self, members: set[int]) -> Replies:
        """Start a new epoch with these members, and reject all attempts in progress."""
        self.members = tuple(sorted(members))
        self.epoch += 1
        attempts, self._attempts = self._attempts, {}
        return [
            (rank, self._verdict(tag, accepted=False))
            for tag, attempt in attempts.items()
            for rank in attempt.entered
        ]

    def _commit(self) -> Replies:
        """Accept the reductions that all members have finished, if enough workers are available.

        The first member's verdict lists any waiting workers, which asks it to become their donor.
        """
        replies: Replies = []
        for tag, attempt in list(self._attempts.items()):
            if len(attempt.done) == len(self.members) and not self.blocked:
                del self._attempts[tag]
                verdict = self._verdict(tag, accepted=True)
                donor, *others = self.members
                replies.append((donor, verdict._replace(joiners=tuple(sorted(self.waiting)))))
                replies += [(rank, verdict) for rank in others]
        return replies

    def _verdict(self, tag: Tag, *, accepted: bool) -> Verdict:
        return Verdict(tag, accepted, self.epoch, self.members)
