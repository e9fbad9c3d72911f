"""The control channel between the ranks of a `distribute` job.

Control messages coordinate saving, consensus and exit. They share the connections of the method's
messages, but the method never sees them. The `Host`, which runs this rank's nodes, hands each one
to `Channel.put`. "The lock" below is the host's lock, and `what` names the awaited event in errors.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Collection
from typing import Any

from ....core.suspensions import PeerLost
from ....methods.elastic import supports_min_workers
from ....util.errors import RunError
from ...host.host import Host
from .control_messages import ChangedGradients, Joined, Left, Paused
from .wait import Wait

POLL_INTERVAL = 0.02
"""Seconds between checks of a condition that sends no notification."""
CHANGED_GRADIENTS = (
    "the loop changed the gradients before they were averaged, so clipping would act on each "
    "worker's own gradient, and not on the mean as under DDP; to change the mean, pass "
    "sync_gradients=True to distribute(), and otherwise sync_gradients=False"
)


class RankGone(RunError):
    """A rank that this rank was waiting for has disconnected."""


class RankLeft(RunError):
    """A rank that this rank was waiting for has exited its training loop."""


class Channel:
    """Sends control messages to other ranks, queues those received, and waits for them.

    Args:
        size: The number of ranks.
        timeout: The default number of seconds to wait for a message.
        unit: The word for a rank in error messages: "worker" if each has several processes.
    """

    def __init__(self, host: Host, size: int, timeout: float, unit: str) -> None:
        self.host, self.unit = host, unit
        self.rank, self.size, self.timeout = host.index, size, timeout
        self.loop_ended = False
        """Whether this rank's training loop has ended."""
        self.absent: set[int] = set()
        """With `min_workers`, the ranks that are not part of the current collective."""
        self.last_transfer_at = 0.0
        """When a state transfer last blocked the job. Timeouts are measured from this time."""
        self.unread: dict[int, deque[Any]] = {}
        """Unread control messages, by sender."""
        self._handlers: dict[type, list[Callable[[int, Any], None]]] = {}
        self._unqueued: set[type] = set()
        """The message types that go only to their handlers, and not into `unread`."""

    def put(self, rank: int, message: Any) -> None:
        """Queue a message from another rank, and pass it to its handlers. Requires the lock."""
        if type(message) not in self._unqueued:
            self.unread.setdefault(rank, deque()).append(message)
        for handle in self._handlers.get(type(message), ()):
            handle(rank, message)

    def subscribe[M](
        self, kind: type[M], handle: Callable[[int, M], None], *, queue: bool = False
    ) -> None:
        """Call `handle` with the sender and each unread or future message of this type.

        It runs under the lock, usually in the transport thread. Unless `queue` is set, the messages
        then count as read.
        """
        with self.host.lock:
            self._handlers.setdefault(kind, []).append(handle)
            if not queue:
                self._unqueued.add(kind)
            for rank, unread in self.unread.items():
                for message in [each for each in unread if isinstance(each, kind)]:
                    if not queue:
                        unread.remove(message)
                    handle(rank, message)

    def require_alive(self) -> None:
        """Raise RunError if this host has failed."""
        if self.host.host_lock.failure is None:
            return
        cause: BaseException | None = self.host.host_lock.failure
        if isinstance(cause, RunError):
            cause = cause.__cause__  # Chain an exception from the method's code.
        if isinstance(cause, PeerLost):
            raise self.loss_of(cause.peer) from None
        raise RunError(str(self.host.host_lock.failure)) from cause

    def loss_of(self, node: int) -> RunError:
        """Return the error for a departed worker or server that the method needs."""
        rank, method = self.host.placement[node], self.host.scheduler.method
        need = "its parameter server" if node >= self.size else f"every {self.unit}"
        hint = "; set min_workers to continue without it" if supports_min_workers(method) else ""
        return RunError(
            f"{self.unit} {rank} {self.host.executor.absence(rank)}, and {type(method).__name__} "
            f"needs {need}{self.refusal() or hint}"
        )

    def refusal(self) -> str:
        """Return the clause that explains a departure if a rank's gradients were refused, or "".

        The same clipping may have changed nothing on this rank.
        """
        for rank in range(self.size):
            if self.has_unread(ChangedGradients, rank):
                return f"; on {self.unit} {rank}, {CHANGED_GRADIENTS}"
        return ""

    @property
    def others(self) -> list[int]:
        """The other ranks that are still connected."""
        return [rank for rank in self.all_others if rank not in self.host.router.departed]

    @property
    def all_others(self) -> list[int]:
        """The other ranks that are not `absent`, including those that have disconnected."""
        return [rank for rank in range(self.size) if rank != self.rank and rank not in self.absent]

    def send_to_others(self, message: Any) -> None:
        for rank in self.others:
            self.host.router.send_control(rank, message)

    def wait[T](
        self,
        find: Callable[[], T | None],
        what: str,
        interval: float | None = None,
        timeout: float | None = None,
    ) -> T:
        """Wait until `find`, called under the lock, returns a value other than None, and return it.

        `find` is called whenever this host's state changes, and every `interval` seconds if given.

        Raises:
            RunError: If this host fails or `timeout` (by default the channel's) expires.
        """
        wait = Wait(f"rank {self.rank}", self.timeout if timeout is None else timeout)
        self.host.transport.hand_over()  # Let the transport thread receive in the meantime.
        with self.host.lock:
            while (found := find()) is None:
                self.require_alive()
                seconds = wait.check(what, self.last_transfer_at)
                self.host.changed.wait(seconds if interval is None else interval)
            return found

    def take[M](
        self, kind: type[M], rank: int, where: Callable[[M], bool] | None = None
    ) -> M | None:
        """Remove and return a rank's oldest unread message of this type that satisfies `where`."""
        for message in self.unread.get(rank, ()):
            if isinstance(message, kind) and (where is None or where(message)):
                self.unread[rank].remove(message)
                return message
        return None

    def discard[M](self, kind: type[M], rank: int, where: Callable[[M], bool]) -> None:
        """Remove all of a rank's unread messages of this type that satisfy `where`."""
        with self.host.lock:
            while self.take(kind, rank, where) is not None:
                pass

    def has_left(self, rank: int) -> bool:
        return self.has_unread(Left, rank)

    def has_stopped(self, rank: int) -> bool:
        """Whether a rank has exited its loop, or waits for the others to run out of data."""
        return self.has_left(rank) or self.has_unread(Joined, rank)

    def has_unread(self, kind: type[Any], rank: int) -> bool:
        """Return whether a message of this type from the rank is still unread."""
        with self.host.lock:
            return any(isinstance(message, kind) for message in self.unread.get(rank, ()))

    def require_in_loop(self, rank: int, what: str) -> None:
        """Raise RankLeft if `rank` has stopped training and this rank has not."""
        if not self.loop_ended and self.has_stopped(rank):
            raise RankLeft(
                f"rank {rank} exited its training loop while rank {self.rank} was waiting for "
                f"{what}"
            )

    def receive[M](
        self,
        kind: type[M],
        rank: int,
        what: str,
        where: Callable[[M], bool] | None = None,
        *,
        needs_loop: bool = True,
    ) -> M:
        """Wait until `take` finds a message, and return it.

        Args:
            needs_loop: Whether the rank sends this message only while it is still training.

        Raises:
            RankGone: If that rank has disconnected or is absent.
            RankLeft: With `needs_loop`, if that rank has stopped training and this rank has not.
            RunError: If the wait times out.
        """

        def find() -> M | None:
            if (message := self.take(kind, rank, where)) is not None:
                return message
            if needs_loop:
                self.require_in_loop(rank, what)
            if rank in self.host.router.departed or rank in self.absent:
                raise RankGone(
                    f"rank {rank} disconnected while rank {self.rank} was waiting for {what}"
                    + self.refusal()
                )
            return None

        return self.wait(find, what)

    def exchange[M](self, own: M, what: str) -> dict[int, M]:
        """Send a message to all other ranks, and return theirs of the same type, by rank.

        Raises:
            RankGone, RankLeft: If a rank has disconnected or stopped training without sending it.
            RunError: If the wait times out.
        """
        self.send_to_others(own)
        kind, messages = type(own), dict[int, Any]()

        def find(awaited: int) -> M | None:
            for rank in self.all_others:
                if rank in messages:
                    continue
                if (message := self.take(kind, rank)) is not None:
                    messages[rank] = message
                elif kind is not Paused and self.has_unread(Paused, rank):
                    # That rank has ended the pause without sending, because it saw another rank
                    # fail (see `Quiescence.paused`). This rank may not have noticed the failure.
                    raise RankGone(
                        f"{what} requires all ranks, but rank {rank} reports a missing rank"
                    )
            self.require_all(what, having=messages)
            if awaited not in messages:
                self.require_in_loop(awaited, what)
            return messages.get(awaited)

        for rank in self.all_others:
            self.wait(functools.partial(find, rank), f"rank {rank} in {what}")
        return dict(sorted(messages.items()))

    def require_all(self, what: str, having: Collection[int] = ()) -> None:
        """Raise RankGone or RankLeft if a rank outside `having` has disconnected or exited.

        A disconnect is reported first, because it may have caused other ranks to exit.
        """
        awaited = [rank for rank in self.all_others if rank not in having]
        left = [rank for rank in awaited if self.has_left(rank)]
        for rank in awaited:
            if rank in self.host.router.departed and rank not in left:
                raise RankGone(f"{what} requires all ranks, but rank {rank} has disconnected")
        if left:
            raise RankLeft(
                f"{what} requires all ranks, but rank {left[0]} has exited its training loop"
            )

    def tolerating_failure(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that suppresses RankGone if the method tolerates node failure."""
        survives = self.host.scheduler.method.survives_loss
        return contextlib.suppress(RankGone) if survives else contextlib.nullcontext()
