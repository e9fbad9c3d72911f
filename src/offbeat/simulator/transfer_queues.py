"""Queues of simulated transfers that are waiting for a free link."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from ..engine.clock import VirtualClock
from .network import Network, Outages

UNFILTERED = 1
"""The number of transfers at the head of a queue that are examined even if their peer is busy."""
NO_PEER = -1
"""The peer of a transfer between sites, which needs two other sides. It is never skipped."""


@dataclass(slots=True, eq=False)
class Transfer:
    """A message between two nodes, from when it is sent until it arrives."""

    source: int
    to: int
    message: Any
    size: int
    """The size in bytes."""
    sent: int
    """The time of sending. Like `begun`, it is in nanoseconds."""
    here: int
    """The sender's host."""
    there: int
    """The receiver's host."""
    link: Any
    """The `delivery.Link` from `source` to `to`."""
    begun: int = 0
    sides: tuple[int, ...] = ()
    """The sides of the network that it will occupy. Set when it is queued."""


class Queues:
    """The transfers waiting at each side of the network, oldest first.

    A *side* is a resource that carries one transfer at a time: a host's egress or ingress, or one
    direction of a backbone between sites.

    A transfer begins as soon as all its sides are free and no outage separates its hosts. When a
    side becomes free, the oldest transfer that can begin does. A transfer to a busy receiver thus
    does not delay its sender's other transfers. Transfers between two hosts stay in order.

    Args:
        begin: called with each transfer that waited, at the time when it can begin.
    """

    def __init__(
        self,
        network: Network,
        outages: Outages,
        clock: VirtualClock,
        begin: Callable[[Transfer], None],
    ) -> None:
        self._network = network
        self._outages = outages if outages else None
        self._clock = clock
        self._begin = begin
        self._waiting: dict[Transfer, None] = {}  # An ordered set.
        self._at = defaultdict[int, list[Transfer]](list)
        """The transfers by side."""
        self._peers = defaultdict[int, list[int]](list)
        """For each transfer in `_at`, the other side that it needs."""
        self._busy_until = [0] * (network.side_count + 1)
        """A time before which each side is known to be busy. The last entry is for `NO_PEER`."""
        self._checked_until = [0] * (network.side_count + 1)
        """The same, but only if a check is scheduled for when the side becomes free."""
        self._wakes: set[tuple[int, int]] = set()
        """The (side, time) pairs for which a check is already scheduled."""

    def __iter__(self) -> Iterator[Transfer]:
        return iter(self._waiting)

    @property
    def waiting(self) -> dict[Transfer, None]:
        """All queued transfers, oldest first. Loading a checkpoint replaces them."""
        return self._waiting

    @waiting.setter
    def waiting(self, transfers: dict[Transfer, None]) -> None:
        for table in (self._waiting, self._at, self._peers):
            table.clear()
        self._busy_until[:] = self._checked_until[:] = [0] * len(self._busy_until)
        for transfer in transfers:
            self._add(transfer)

    def must_wait(self, transfer: Transfer) -> bool:
        """Return whether a new transfer cannot begin now, or others are queued at its sides."""
        here, there = transfer.here, transfer.there
        if self._waiting and any(map(self._at.get, self._network.sides(here, there))):
            return True
        return self.ready_at(here, there) > self._clock.now

    def put(self, transfer: Transfer) -> None:
        """Queue a transfer. It begins immediately if it can and no older transfer can."""
        transfer.sides = self._network.sides(transfer.here, transfer.there)
        self._add(transfer)
        for side in transfer.sides:
            self._start(side)

    def drop(self, source: int) -> list[Transfer]:
        """Remove and return the queued transfers of the node `source`."""
        dropped = [transfer for transfer in self._waiting if transfer.source == source]
        for transfer in dropped:
            self._remove(transfer)
        return dropped

    def ready_at(self, here: int, there: int) -> int:
        """Return when a transfer between two hosts could begin if no other began first."""
        begin = self._network.begin(here, there, self._clock.now)
        return self._outages.end(here, there, begin) if self._outages else begin

    def forget_checks(self) -> None:
        """Call this after reserving sides for a collective, which may prolong a busy period."""
        self._checked_until = [0] * len(self._checked_until)

    def _candidates(self, side: int, skipped_until: list[int]) -> Iterator[Transfer]:
        """Yield the transfers at `side`, oldest first, except most whose peer is still skipped."""
        queue, now = self._at[side], self._clock.now
        for index, peer in enumerate(self._peers[side]):
            if skipped_until[peer] <= now or index < UNFILTERED:
                yield queue[index]

    def _start(self, side: int) -> None:
        """Begin every transfer at `side` that can begin now."""
        while self._at[side] and (transfer := self._oldest_ready(side)) is not None:
            self._remove(transfer)
            self._begin(transfer)
            for taken in transfer.sides:
                self._busy_until[taken] = self._network.free_at(taken)

    def _oldest_ready(self, side: int) -> Transfer | None:
        """Return the next transfer to begin, or schedule checks for when one might be able to."""
        now, free_at = self._clock.now, self._network.free_at
        busy_sides: set[int] = set()  # Cache the busy sides: many transfers may wait for one.
        for transfer in self._candidates(side, self._checked_until):
            if busy_sides and not busy_sides.isdisjoint(transfer.sides):
                continue
            is_free = True
            for other in transfer.sides:
                if (free_time := free_at(other)) > now:
                    self._schedule_check(other, free_time)
                    self._checked_until[other] = free_time
                    busy_sides.add(other)
                    is_free = False
            if side in busy_sides:
                break
            if is_free:
                ready = self.ready_at(transfer.here, transfer.there) if self._outages else now
                if ready <= now:
                    return self._oldest_competitor(transfer)
                self._schedule_check(side, ready)
        return None

    def _oldest_competitor(self, transfer: Transfer) -> Transfer:
        """Return `transfer`, or an older one that is also ready and that it would delay."""
        now = self._clock.now
        for side in transfer.sides:
            for older in self._candidates(side, self._busy_until):
                if older is transfer:
                    break
                if self.ready_at(older.here, older.there) <= now:
                    return self._oldest_competitor(older)
        return transfer

    def _add(self, transfer: Transfer) -> None:
        self._waiting[transfer] = None
        sides = transfer.sides
        peers = sides[::-1] if len(sides) == 2 else [NO_PEER] * len(sides)
        for side, peer in zip(sides, peers, strict=True):
            self._at[side].append(transfer)
            self._peers[side].append(peer)

    def _remove(self, transfer: Transfer) -> None:
        del self._waiting[transfer]
        for side in transfer.sides:
            index = self._at[side].index(transfer)
            del self._at[side][index], self._peers[side][index]

    def _schedule_check(self, side: int, when: int) -> None:
        if (side, when) not in self._wakes:
            self._wakes.add((side, when))
            self._clock.at(when, self._wake, (side, when))

    def _wake(self, check: tuple[int, int]) -> None:
        self._wakes.discard(check)
        side, _ = check
        self._start(side)
