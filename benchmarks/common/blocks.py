"""Interleave distributed and local steps in blocks, and exclude disturbed blocks.

On a shared machine, a core can be 50% slower for seconds at a time. A distributed step then takes
the slower process's time, whereas a local step does not, so the slowdown would count as overhead.
Such blocks are excluded by a rule that does not look at the distributed steps' times.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain

from .cores import NEAR_NS, transfer
from .groups import Group

SLOW = 1.2
"""A process is disturbed if a local step takes this many times its 10th-percentile time."""


@dataclass(frozen=True, kw_only=True)
class Block:
    """The timings of a burst of distributed steps between two bursts of local steps.

    Args:
        added: the median distributed step minus the median local step, in milliseconds.
        each: each process's median local step in milliseconds, from its slower burst.
        way: the core-to-core latency in nanoseconds, before or after, whichever is larger.
    """

    added: float
    each: tuple[float, ...]
    way: float

    @property
    def alone(self) -> float:
        return statistics.mean(self.each)


Life = list[Block]
"""All blocks of one contestant."""


def take(contestant: Group, blocks: int, steps: int) -> list[Block]:
    """Measure `blocks` blocks of `steps` steps each."""

    def burst(*, beside: bool) -> list[float]:
        return [1e3 * s for s in contestant.burst(steps, warm=steps // 5, beside=beside)]

    taken: list[Block] = []
    before, way_before = burst(beside=True), transfer()
    for _ in range(blocks):
        together = burst(beside=False)
        after, way_after = burst(beside=True), transfer()
        floor = (statistics.median(before) + statistics.median(after)) / 2
        # A burst lists all steps of one process, then those of the next.
        each = [
            max(statistics.median(alone[at : at + steps]) for alone in (before, after))
            for at in range(0, len(after), steps)
        ]
        added = statistics.median(together) - floor
        taken.append(Block(added=added, each=tuple(each), way=max(way_before, way_after)))
        before, way_before = after, way_after
    return taken


def quiet(lives: Iterable[Life]) -> list[Block]:
    """Return the undisturbed blocks, or all blocks if every one was disturbed."""
    known = list(lives)
    return list(chain(*map(_quiet, known))) or list(chain(*known))


def counted(lives: Iterable[Life]) -> str:
    """Return a note that says how many blocks were kept."""
    known = list(lives)
    left, every = (sum(map(len, found)) for found in (map(_quiet, known), known))
    return (
        f"{left} of {every} blocks kept; in the others a local step took more than {SLOW:g} times "
        f"its best time, or core-to-core latency exceeded {NEAR_NS:g} ns"
    )


def _quiet(life: Life) -> list[Block]:
    processes = zip(*(block.each for block in life), strict=True)
    limits = [SLOW * sorted(taken)[len(taken) // 10] for taken in processes]
    return [b for b in life if b.way < NEAR_NS and all(map(float.__le__, b.each, limits))]
