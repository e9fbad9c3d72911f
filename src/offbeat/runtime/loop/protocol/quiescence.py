"""Collective pauses in which no rank steps and no message is in flight."""

from __future__ import annotations

import contextlib
import hashlib
import math
from collections.abc import Generator

import torch

from .channel import POLL_INTERVAL, Channel, RankGone, RankLeft
from .control_messages import (
    Copy,
    Counts,
    Paused,
)

_LAST_PAUSE = 1 << 62
"""The number of the pause at the end, before which nobody comes."""


class Quiescence:
    """Detects quiescence by comparing the message counts at both ends of every connection."""

    def __init__(self, channel: Channel, secret: bytes) -> None:
        self._channel, self._host = channel, channel.host
        self._secret = secret
        self._pauses = 0
        self._known: dict[int, Counts] = {}
        """What each rank has told last, this one too; another may be at a later pause."""

    @contextlib.contextmanager
    def standstill(self, what: str) -> Generator[None]:
        """A moment in which no rank steps and no message is under way.

        A collective: nobody goes on before all have come to the end of the block.

        Raises:
            RankGone, RankLeft: a rank is gone or has left its loop; all others learn it here too.
        """
        try:
            self.settle(what, needs_all=True)
            yield
        except (RankGone, RankLeft):
            # Some may have seen all still there, and would await this rank.
            self._channel.tell_others(Paused())
            raise
        self._channel.tell_others(Paused())
        self._channel.words_of_all(Paused, what)

    def pause_number(self) -> int:
        """A number of the present pause alone, among all jobs' pauses; the same on every rank."""
        digest = hashlib.sha256(self._secret + self._pauses.to_bytes(8)).digest()
        return int.from_bytes(digest[:7])

    def settle(self, what: str, *, needs_all: bool = False) -> None:
        """Wait until no message of a node is on its way: averagings may still be answered.

        Nobody steps, so a node acts on messages only. Once the counts at both ends of every
        connection are equal, none is under way, and none will be. It may take long until the
        slowest rank has made its steps; until all are here each tells its counts only once.

        Raises:
            RankLeft: a rank has left its loop, and this one's goes on.
            RankGone: a rank has ended, and all are needed.
        """
        self._pauses += 1
        known = self._known
        with self._host.lock:
            known[self._channel.rank] = self._counts()
            self._channel.tell_others(known[self._channel.rank])

        def all_here() -> bool | None:
            if needs_all:
                self._channel.require_all(what)
            for rank in self._channel.others:
                while (word := self._channel.hear(Counts, rank)) is not None:
                    known[rank] = word
                if rank not in known or known[rank].pause < self._pauses:
                    self._channel.require_in_loop(rank, what)
                    return None
            return True

        def quiet() -> bool | None:
            if not all_here():
                return None
            own, told = self._counts(), known[self._channel.rank]
            if not (
                own.sent.equal(told.sent)
                and own.received.equal(told.received)
                and own.busy == told.busy
            ):
                known[self._channel.rank] = own
                self._channel.tell_others(own)
            # Who has seen that all was quiet tells no more, though a loss noticed since may have
            # others send something.
            live = [
                self._channel.rank,
                *(r for r in self._channel.others if not self._channel.has_said(Copy, r)),
            ]
            if any(known[rank].pause != self._pauses for rank in live):
                return None
            equal = all(known[a].sent[b] == known[b].received[a] for a in live for b in live)
            return True if equal and not any(known[rank].busy for rank in live) else None

        self._channel.wait(
            all_here, f"the other ranks in {what}", moment=POLL_INTERVAL, timeout=math.inf
        )
        self._channel.wait(
            quiet, f"in-flight messages from the other ranks in {what}", moment=POLL_INTERVAL
        )

    def settle_last(self, what: str) -> None:
        """Settle after all loops have ended. Ranks that exited early may have paused less often."""
        self._pauses = _LAST_PAUSE
        self.settle(what)

    def _counts(self) -> Counts:
        """Of this rank's nodes, with those of each rank."""
        counts = torch.zeros(2, self._channel.size, dtype=torch.int64)
        for (_, to), count in self._host.records.sent.items():
            counts[0, self._host.placement[to]] += count
        for (source, _), count in self._host.records.received.items():
            counts[1, self._host.placement[source]] += count
        return Counts(self._pauses, counts[0], counts[1], self._host.reductions.busy)
