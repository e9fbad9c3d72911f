"""Measure the latency of a cache line transfer between two cores.

A virtual machine's cores migrate between physical cores. A transfer takes about 50 ns while they
share a cache, and up to four times as long otherwise, which also slows down shared memory.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from offbeat.hogwild.kernels.atomics import atomic_load, atomic_store, nanoseconds
from offbeat.hogwild.kernels.compiling import compiled

NEAR_NS = 100.0
"""A transfer between cores that share a cache takes less than this."""
PASSES = 20_000


@dataclass
class Trials:
    """Measurements by name, each paired with the core-to-core latency around it, in nanoseconds."""

    taken: dict[str, list[tuple[float, float]]] = field(
        default_factory=dict[str, list[tuple[float, float]]]
    )

    def take(self, name: str, measure: Callable[[], float]) -> None:
        before = transfer()
        value = measure()
        self.taken.setdefault(name, []).append((max(before, transfer()), value))

    def values(self, name: str) -> list[float]:
        """Return the measurements taken at low latency, or all of them if there are none."""
        return [value for _, value in _near(self.taken[name])]

    def medians(self) -> dict[str, float]:
        return {name: statistics.median(self.values(name)) for name in self.taken}

    @property
    def transfer(self) -> float:
        """The median core-to-core latency of the kept measurements, in nanoseconds."""
        kept = (_near(taken) for taken in self.taken.values())
        return statistics.median(ns for taken in kept for ns, _ in taken)

    @property
    def aside(self) -> int:
        """The number of excluded measurements."""
        return sum(len(taken) - len(_near(taken)) for taken in self.taken.values())

    def __str__(self) -> str:
        every = sum(map(len, self.taken.values()))
        return (
            f"core-to-core latency was {self.transfer:.0f} ns; {self.aside} of {every} "
            f"measurements were excluded because it exceeded {NEAR_NS:g} ns"
        )


def _near(taken: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    every = list(taken)
    return [(ns, value) for ns, value in every if ns < NEAR_NS] or every


def together(work: Callable[[int], object]) -> float:
    """Run `work(0)` and `work(1)` on two threads, and return the elapsed seconds."""
    both = [threading.Thread(target=work, args=(mine,)) for mine in (0, 1)]
    begun = time.perf_counter()
    for thread in both:
        thread.start()
    for thread in both:
        thread.join()
    return time.perf_counter() - begun


def transfer() -> float:
    """Return the nanoseconds that a cache line takes from one core to another."""
    turn, taken = np.zeros(1, np.int64), np.zeros(2, np.int64)
    together(lambda mine: pass_on(turn, mine, PASSES, taken))
    return float(taken[0] / PASSES / 2)


@compiled
def pass_on(turn: Any, mine: int, times: int, taken: Any) -> None:
    """Pass a counter back and forth between two threads, and time the last `times` round trips.

    As many untimed round trips come first, because the threads can start milliseconds apart.
    """
    for k in range(2 * times):
        if k == times:
            taken[mine] = nanoseconds()
        while atomic_load(turn, 0) != 2 * k + mine:
            pass
        atomic_store(turn, 0, 2 * k + mine + 1)
    taken[mine] = nanoseconds() - taken[mine]


@compiled
def read_and_write(
    features: Any, values: Any, writes: Any, x: Any, begin: int, end: int, passes: int
) -> None:
    """Imitate the memory accesses of sparse SGD: read a row's coordinates, and maybe write them.

    Args:
        features: (rows, nonzeros) int32.
        values: (rows, nonzeros) float32.
        writes: (rows,) bool, whether each row writes.
        x: (d,) float32.
        begin, end: the range of rows to process.
        passes: the number of passes over those rows.
    """
    width, rows = features.shape[1], end - begin
    for at in range(passes * rows):
        row = begin + at % rows
        score = x[0] * 0
        for k in range(width):
            score += x[features[row, k]] * values[row, k]
        if writes[row]:
            # The change is negligible, because only the memory accesses matter.
            change = score * np.float32(1e-30) + np.float32(1e-30)
            for k in range(width):
                x[features[row, k]] -= change * values[row, k]
