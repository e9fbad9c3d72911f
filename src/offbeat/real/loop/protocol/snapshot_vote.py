"""Agree on whether a `state_dict()` call can take an exact snapshot of the whole job.

A rank that calls `state_dict()` cannot know whether the others will: scripts save on every rank, or
on rank 0 alone while the others continue or wait in a barrier. So the call starts a vote, and a
background thread answers for each rank that does not call:

- A rank that has taken fewer steps than the caller answers when it has caught up.
- A rank that is between the same two steps joins the snapshot. It keeps its part until its next
  step, in case it calls `state_dict()` later.
- A rank that has moved on declines, so there is no snapshot.

A *snapshot* here is the state of all nodes during one pause, and a *ballot* is one round of voting.
Every rank votes exactly once in each ballot, so ballots have the same numbers on all ranks.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import NamedTuple

from ....core.messages import message
from ....encoding import EncodingError
from ....util.errors import CaptureError, RunError
from .channel import POLL_INTERVAL
from .rank_host import RankHost

GRACE_SECONDS = 10.0
"""Seconds to wait for a rank of an asynchronous method to call `state_dict()` at a later step."""
IDLE_FRACTION = 0.9
"""The fraction of the timeout without a step after which such a rank declines the snapshot."""
_CALL = "state_dict()"


class Position(NamedTuple):
    """A point in a rank's training script."""

    collectives: int
    """The number of calls so far that all ranks must make, such as `consensus()`."""
    steps: int
    """The number of steps since the last such call."""


@message
class Vote:
    """Whether the sender joins a snapshot at the given position."""

    ballot: int
    joins: bool
    collectives: int
    steps: int


@dataclass(frozen=True)
class Part:
    """One rank's part of an exact snapshot."""

    save: int
    """Identifies the snapshot."""
    nodes: dict[int, bytes]
    """The serialized state of this rank's worker and server, by node."""


class SnapshotVote:
    """Takes exact snapshots together with the other ranks.

    The training thread enters this object, as a context manager, for every step.
    """

    def __init__(self, rank_host: RankHost) -> None:
        self._channel, self._host = rank_host.channel, rank_host.host
        self._quiescence, self._rewinder = rank_host.quiescence, rank_host.rewinder
        self._await_step = rank_host.await_step
        self._lock = threading.RLock()
        """Held by the thread that steps, communicates or takes a snapshot."""
        self._collectives, self._steps = 0, 0
        self._next_ballot = 0
        """The first ballot in which this rank has not voted."""
        self._votes: dict[int, dict[int, Vote]] = {}
        """The votes of each open ballot, by rank."""
        self._outcome: Part | Exception | None = None
        """The result of the snapshot at the current position, if one was attempted."""
        self._declined_position: Position | None = None
        """The latest position at which a vote found that there is no snapshot."""
        self._is_answering = False
        self.depth = 0
        """The number of steps and collective calls in progress. A signal handler may see one."""
        self._is_interrupted = False
        """Whether the worker may be anywhere in its round, so that it cannot be captured."""
        self.was_cached = False
        """Whether the last part that was returned had been captured before the call."""
        self.on_move: Callable[[], None] | None = None
        """Called once, before the next step or collective call."""

    def forget(self) -> None:
        """Release everything that belongs to the current position."""
        self._outcome = None
        if self.on_move is not None:
            self.on_move()
            self.on_move = None

    def __enter__(self) -> None:
        self._lock.acquire()
        self._steps, self.depth, self._is_interrupted = self._steps + 1, self.depth + 1, False
        self.forget()

    def __exit__(self, kind: object, *_: object) -> None:
        self.depth, self._is_interrupted = self.depth - 1, kind is not None
        self._lock.release()

    @contextlib.contextmanager
    def _in_call(self) -> Generator[None]:
        with self._lock:
            self.depth += 1
            try:
                yield
            finally:
                self.depth -= 1

    @contextlib.contextmanager
    def collective(self) -> Generator[None]:
        """Exclude snapshots during a call that all ranks make."""
        with self._in_call():
            with self._host.lock:
                self._collectives, self._steps = self._collectives + 1, 0
            self.forget()
            yield

    def require(self) -> Part:
        """Take a snapshot. All ranks must call this."""
        self.was_cached = False
        with self.collective(), self._quiescence.paused(_CALL):
            return Part(self._quiescence.pause_number(), self._rewinder.capture())

    def attempt(self) -> Part | None:
        """Take a snapshot, or return None if another rank has moved on or this one is interrupted.

        Raises:
            RunError: If a rank has failed or timed out, or the method's state cannot be saved.
        """
        self._is_interrupted |= self.depth > 0  # A signal handler is saving inside a step or call.
        if self._is_interrupted:
            return None
        self._rewinder.require_supported()
        with self._in_call():
            self.was_cached = self._outcome is not None
            while self._outcome is None and self._declined_position != self._position:
                with self._host.lock:
                    ballot = self._vote(self._position, joins=True)
                self._conclude_ballot(ballot)
            if isinstance(self._outcome, Exception):
                raise self._outcome
            return self._outcome

    def on_vote(self, rank: int, vote: Vote) -> None:
        """Record another rank's vote, and answer it in a background thread."""
        is_open = vote.ballot >= self._next_ballot or vote.ballot in self._votes
        if is_open:
            self._votes.setdefault(vote.ballot, {})[rank] = vote
        if self._next_ballot in self._votes and not self._is_answering:
            self._is_answering = True
            threading.Thread(target=self._answer_all, name="offbeat-save", daemon=True).start()

    @property
    def _position(self) -> Position:
        return Position(self._collectives, self._steps)

    def _earliest_position(self, ballot: int) -> Position:
        return min(Position(vote.collectives, vote.steps) for vote in self._votes[ballot].values())

    def _is_declined(self, ballot: int) -> bool:
        votes, channel = self._votes[ballot], self._channel
        has_vote_against = any(not vote.joins for vote in votes.values())
        return has_vote_against or any(map(channel.has_left, channel.all_others))

    def _vote(self, position: Position, *, joins: bool) -> int:
        """Vote in the next ballot and return its number. Requires the host's lock."""
        vote = Vote(self._next_ballot, joins, *position)
        self._next_ballot += 1
        self._channel.send_to_others(vote)
        if joins:
            self._votes.setdefault(vote.ballot, {})[self._channel.rank] = vote
        else:
            del self._votes[vote.ballot]
        return vote.ballot

    def _conclude_ballot(self, ballot: int) -> None:
        """Wait for the other votes, and take the snapshot if all ranks join. Requires `_lock`."""
        votes, channel = self._votes[ballot], self._channel

        def all_join() -> bool | None:
            # A rank that has disconnected is an error. One that has exited its loop only declines.
            channel.require_all(_CALL, having=[*filter(channel.has_left, channel.all_others)])
            if channel.loop_ended or self._is_declined(ballot):
                return False
            if len(votes) < channel.size:
                return None
            positions = {(vote.collectives, vote.steps) for vote in votes.values()}
            return len(positions) == 1 or not self._host.scheduler.method.synchronous

        try:
            what = f"the other ranks in {_CALL}; state_dict(exact=False) does not wait for them"
            if self._quiescence.wait_for_ranks(all_join, what):
                self._await_step()
                with self._quiescence.paused(_CALL, ballot):
                    self._capture()
                return
            with self._host.lock:
                # A ballot at an earlier position was for another save, so this save votes again.
                if self._earliest_position(ballot) == self._position:
                    self._declined_position = self._position
        except RunError as error:
            self._outcome = error
        finally:
            with self._host.lock:
                del self._votes[ballot]

    def _capture(self) -> None:
        try:
            self._outcome = Part(self._quiescence.pause_number(), self._rewinder.capture())
        except (CaptureError, EncodingError) as error:
            self._outcome = error  # The other ranks still expect the end of the pause.

    def _answer_all(self) -> None:
        """Answer the other ranks' ballots in order, in the background, until none is open."""
        while True:
            with self._host.lock:
                ballot = self._next_ballot
                if self._channel.loop_ended or ballot not in self._votes:
                    self._is_answering = False
                    return
            if self._answer(ballot):
                try:
                    self._conclude_ballot(ballot)
                finally:
                    self._lock.release()

    def _answer(self, ballot: int) -> bool:
        """Vote unless the training thread does. On joining, keep `_lock` held and return True.

        The *wanted* position is the earliest among the ballot's votes. This polls until the rank
        reaches it and, under an asynchronous method, for a grace period after that. It joins if the
        rank is then exactly there and not inside a step. It declines if the rank has gone further
        or makes no progress, or if the snapshot is impossible anyway.
        """
        timeout = self._channel.timeout
        grace, idle_limit = 0.0, timeout
        if not self._host.scheduler.method.synchronous:
            grace, idle_limit = min(GRACE_SECONDS, timeout / 4), IDLE_FRACTION * timeout
        position = self._position
        last_behind_at = last_moved_at = time.monotonic()
        while True:
            with self._host.lock:
                if self._channel.loop_ended or self._next_ballot != ballot:
                    return False
                now, wanted = time.monotonic(), self._earliest_position(ballot)
                if position != self._position:
                    position, last_moved_at = self._position, now
                if position < wanted:
                    last_behind_at = now
                is_due = position >= wanted and now - last_behind_at >= grace
                declines = (
                    self._is_declined(ballot)
                    or self._is_interrupted
                    or position.collectives > wanted.collectives
                    or (is_due and position > wanted)
                    or now - last_moved_at > idle_limit
                )
                if is_due and not declines and self._lock.acquire(blocking=False):
                    if self._position == wanted and self._rewinder.is_supported:
                        self._vote(wanted, joins=True)
                        return True
                    self._lock.release()
                    declines = True
                if declines:
                    self._vote(wanted, joins=False)
                    return False
            time.sleep(POLL_INTERVAL)
