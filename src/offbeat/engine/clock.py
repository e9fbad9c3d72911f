"""The simulator's virtual time: a queue of events in integer nanoseconds."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from typing import Any

SECOND = 1_000_000_000
_LAST_TIE_BREAK = 2.0
"""A tie-break value greater than any random one."""


def nanoseconds(seconds: float) -> int:
    return round(seconds * SECOND)


class VirtualClock:
    """An event queue in virtual time. Simultaneous events run in a seeded random order."""

    def __init__(self, seed: int) -> None:
        self.now = 0
        self._heap: list[tuple[int, float, int, Callable[[Any], None], Any]] = []
        """The events, as (time, tie-break value, insertion order, action, argument)."""
        self._counter = 0
        self._ties = random.Random(f"{seed}/ties")
        self._tie_break = self._ties.random

    def at(self, when: int, action: Callable[[Any], None], argument: Any) -> None:
        """Call `action(argument)` at `when` (ns, not before now)."""
        self._counter += 1
        heapq.heappush(self._heap, (when, self._tie_break(), self._counter, action, argument))

    def at_end_of(self, when: int, action: Callable[[Any], None], argument: Any) -> None:
        """Like `at`, but run after the ordinary events of that instant."""
        self._counter += 1
        heapq.heappush(self._heap, (when, _LAST_TIE_BREAK, self._counter, action, argument))

    def postpone(self, action: Callable[[Any], None], when: int) -> None:
        """Move the events of `action` to `when`, as if they had been scheduled for then."""
        for index, event in enumerate(self._heap):
            if event[3] == action:
                self._heap[index] = (when, *event[1:])
        heapq.heapify(self._heap)

    @property
    def idle(self) -> bool:
        """Whether no events remain."""
        return not self._heap

    @property
    def is_between_instants(self) -> bool:
        """Whether every event of the current instant has happened."""
        return not self._heap or self._heap[0][0] > self.now

    def advance(self) -> bool:
        """Run the next event. Return False if there is none."""
        if not self._heap:
            return False
        self.now, _, _, action, argument = heapq.heappop(self._heap)
        action(argument)
        return True
