"""Recovery with `min_workers`: lost workers are restarted while the others keep training.

Workers commit each all-reduce through the coordinator: they send it a `Request`, and its `Quorum`
answers with a `Verdict` that lists the current workers. Each worker is one process, which the
coordinator tracks as a `Member`. A lost worker is replaced in four steps:

    1. `_continue_without` removes it from the quorum, and tells its peers to disconnect from it.
    2. `_start_replacement` starts a new process, locally or through another machine's agent.
    3. `_advance_start` sends that process its peers' addresses once it has built its model.
    4. `_advance_start` starts it once it is connected. It then gets its state from a peer.

`Quorum.members` are the ranks that take part in all-reduces, and `waiting` are those that have
asked to join. `expelled` are those that the quorum has just removed for their broken connections.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence

from ....cluster.faults import membership_faults
from ....collectives.elastic import COORDINATOR, Quorum, Request, Verdict
from ....util.errors import Diverged, RunError
from ....util.notices import say
from ..spawning.control_channel import ControlChannel
from ..worker import control
from .checkpointing import Checkpointer
from .member import NOT_JOINED, Member
from .membership import Members
from .recovery import Recovery
from .run_state import RunState

MAX_RESTARTS = 5
"""The limit on consecutive failures before a first gradient, per rank and machine."""


class QuorumServer:
    """Answers quorum requests in the control channel's thread, so evaluations do not delay them."""

    def __init__(self, quorum: Quorum, channel: ControlChannel) -> None:
        self._quorum, self._channel = quorum, channel
        self.lock = threading.Lock()
        self.active = set(quorum.members)
        """The workers whose requests count. A removed process never becomes active again."""
        self._requests, self._verdicts = Counter[int](), Counter[int]()
        """The numbers of requests received from each worker, and of verdicts sent to it."""
        channel.immediate_handlers[Request] = self._handle
        channel.on_lost = self.remove

    def add(self, rank: int) -> None:
        with self.lock:
            self.active.add(rank)
            self._requests[rank] = self._verdicts[rank] = 0

    def remove(self, rank: int) -> None:
        with self.lock:
            self.active.discard(rank)
            self._send(self._quorum.remove(rank))

    def is_quiescent(self, live: Sequence[Member]) -> bool:
        """Return whether no request or verdict is in flight, because both ends count the same."""
        with self.lock:
            return all(
                member.host in self.active
                and member.status is not None
                and member.status.sent[member.host, COORDINATOR] == self._requests[member.host]
                and member.status.received[COORDINATOR, member.host] == self._verdicts[member.host]
                for member in live
            )

    def _handle(self, rank: int, request: Request) -> None:
        with self.lock:
            if rank in self.active:
                self._requests[rank] += 1
                self._send(self._quorum.handle(rank, request))

    def _send(self, replies: Iterable[tuple[int, Verdict]]) -> None:
        """Deactivate the workers that the quorum has expelled, and send verdicts to the rest."""
        while self._quorum.expelled:
            self.active.discard(self._quorum.expelled.pop())
        for rank, verdict in replies:
            if rank in self.active:
                self._verdicts[rank] += 1
                self._channel.send(rank, verdict)


class ElasticRecovery(Recovery):
    """Replaces lost workers without a rollback, and keeps the quorum informed of them.

    Args:
        timeout: Seconds to wait with fewer than `min_workers`.
    """

    def __init__(
        self,
        state: RunState,
        members: Members,
        checkpointer: Checkpointer,
        min_workers: int,
        timeout: float,
    ) -> None:
        super().__init__(state, members, checkpointer)
        self._timeout = timeout
        present = tuple(member.host for member in members.live())
        self._quorum = Quorum(len(state.setup.workers), min_workers, present)
        self._server = QuorumServer(self._quorum, members.channel)
        members.is_settled = self._server.is_quiescent
        self._failures = Counter[tuple[int, int | None]]()
        """The number of consecutive failures, by rank and agent (None for this machine)."""
        self._blocked_since: float | None = None
        """When training became blocked by having fewer than `min_workers`, or None."""
        # A worker that is absent because of the fault schedule waits for its scheduled join. Any
        # other absent worker is replaced at once.
        start = 0.0 if state.resume is None else state.resume.seconds
        for member in members.all:
            faults = membership_faults(state.experiment.cluster.faults, member.host)
            is_scheduled = member.absence == NOT_JOINED or any(f.at <= start for f in faults)
            member.awaits_join = member.absence is not None and is_scheduled

    def is_below_minimum(self) -> bool:
        with self._server.lock:
            return len(self._quorum.members) + len(self._quorum.waiting) < self._quorum.min_workers

    def join(self, old: Member) -> None:
        """Let `advance` restart a worker that was absent because of the fault schedule."""
        old.awaits_join = False

    def advance(self) -> None:
        """Replace lost workers.

        Raises:
            RunError: If no worker holds the training state, or too few were available for too long.
        """
        for member in self._members.live():
            # Kill a process that the quorum has removed but that may still be running.
            is_removed = member.host not in self._server.active
            if is_removed and member.disconnected_at is None and not member.has_results:
                self._kill_unreachable(member)
        with self._server.lock:
            notes = self._quorum.notes()
        self._state.notes += [note for note in notes if note not in self._state.notes]
        if self._state.stop is not None:
            return
        self._require_quorum()
        for member in list(self._members.all):
            if member.is_starting:
                self._advance_start(member)
            elif member.absence is not None and not member.awaits_join:
                self._start_replacement(member)

    def _continue_without(self, member: Member) -> None:
        """Remove a lost worker from the quorum and from its peers, and count the failure.

        `Recovery.remove` calls this override for a worker that has exited or disconnected.
        """
        self._server.remove(member.host)
        if self._state.is_over:
            return
        self._members.channel.disconnect(member.host)
        evict = control.Evict(rank=member.host, incarnation=member.incarnation)
        for other in self._members.all:
            if other.absence is None and other.setups:  # It has been sent its peers' addresses.
                self._members.send(other, evict)
        # Reset the count of failures if the process had trained, or its removal was scheduled.
        key = member.host, member.agent
        has_trained = member.status is not None and member.status.computed > 0
        self._failures[key] = 0 if has_trained or member.awaits_join else self._failures[key] + 1
        if self._failures[key] == MAX_RESTARTS:
            self._state.note(
                f"{member.name} failed {MAX_RESTARTS} times in a row and is not restarted on that "
                "machine"
            )

    def _start_replacement(self, old: Member) -> None:
        """Start a new process on the first machine where this rank has not failed too often."""
        for agent in self._members.agents_for(old):
            if self._failures[old.host, agent] < MAX_RESTARTS:
                member = self._members.replace(old)
                member.agent = agent
                self._members.replaced.append(old)
                self._members.start(member)
                return

    def _advance_start(self, member: Member) -> None:
        """Take the next step in starting a replacement, or reject it if it has failed."""
        state, failure, timeout = self._state, member.failure, self._state.startup_timeout()
        if not member.is_set_up and time.monotonic() - member.last_heartbeat > timeout:
            failure = failure or f"timed out after {timeout:.0f} s"
        # Wait for a checkpoint or an evaluation to end, since the new process missed its request.
        may_start = not (self._checkpointer.busy or state.evaluations.busy)
        if failure is not None:
            self._reject(member, f"could not join: {failure}")
            self._continue_without(member)
        elif member.addresses and not member.setups:  # It is ready, but does not know its peers.
            self._members.rejoin(member)
        elif member.is_set_up and may_start:
            member.mark_started()
            self._server.add(member.host)
            self._members.send(member, state.start_message())
            state.note(f"{member.name} (worker) joined at {state.seconds:.2f} s")

    def _require_quorum(self) -> None:
        """Raise RunError if the training state is lost, or the wait for workers has timed out."""
        quorum, now = self._quorum, time.monotonic()
        # Lost: no worker holds the training state. Blocked: an all-reduce needs more workers.
        with self._server.lock:
            is_lost, is_blocked, problem = quorum.lost, quorum.blocked, quorum.shortfall()
            error = Diverged if quorum.diverged else RunError
        # Fail only once all removed processes have departed, so that the notes say how they ended.
        if is_lost and all(member.host in self._server.active for member in self._members.live()):
            raise error(f"{problem}; {self._checkpointer.resume_hint()}")
        if not self.is_below_minimum():
            self._blocked_since = None
        elif self._blocked_since is None:
            if is_blocked:
                self._blocked_since = now
                say(f"{problem}; waiting up to {self._timeout:g} s for workers to join")
        elif now - self._blocked_since > self._timeout and self._members.is_quiescent():
            self._checkpointer.save_blocked_run()
            raise RunError(
                f"{problem} after waiting {self._timeout:g} s (--patience); "
                f"{self._checkpointer.resume_hint()}"
            )
