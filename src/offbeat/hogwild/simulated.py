"""Simulated Hogwild! training with any number of workers, in virtual time.

This module prepares the arrays for `kernels.interleaving`, which runs the simulation. An edge is
one term of the objective, and its vertices are the coordinates of x that it uses.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..util.numeric import convert_numbers
from .kernels.interleaving import (
    COUNTS,
    NO_LOCK,
    NO_WORKER,
    VERTEX,
    WORKER,
    Times,
    Workers,
    interleave,
)
from .kernels.ring import exchange_around_ring, ring_of
from .outcome import Collisions, Outcome
from .problem import Instance, SparseProblem
from .schemes import Settings, shuffle_edges, split_among_workers
from .training import Report, Training

MAX_JITTER = 10.0
"""The maximum jitter. With a much larger one, the exponential overflows."""


@dataclass(frozen=True, kw_only=True)
class AccessTimes:
    """Simulated memory access times in seconds. Defaults are nominal values for a modern core.

    Args:
        read: time to read a vertex before computing the gradient.
        compute: median gradient time per vertex.
        load: time between an update's read and write of a vertex. Concurrent writes in this
            interval are lost unless additions are atomic.
        store: time to write a vertex.
        transfer: extra cache transfer time, after prefetching, to read, load or lock a vertex last
            written by another worker.
        lock: time to acquire an uncontended lock.
        handoff: extra time to take the global lock or the round-robin turn from another worker.
        exchange: time per coordinate of a "hogwild++" exchange, which is applied atomically.
        jitter: standard deviation of the logarithm of the gradient time.

    Raises:
        ValueError: if a value is negative or `jitter` exceeds 10.
    """

    read: float = 1e-9
    compute: float = 1e-9
    load: float = 1e-9
    store: float = 1e-9
    transfer: float = 2e-9
    lock: float = 2e-9
    handoff: float = 100e-9
    exchange: float = 0.5e-9
    jitter: float = 0.1

    def __post_init__(self) -> None:
        convert_numbers(self)
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if not (value >= 0 and math.isfinite(value)):
                raise ValueError(f"{field.name} is {value:g}; it must be finite and at least 0")
        if self.jitter > MAX_JITTER:
            raise ValueError(f"jitter is {self.jitter:g}; it must be at most {MAX_JITTER:g}")


def simulate(
    problem: SparseProblem,
    settings: Settings,
    times: AccessTimes | None = None,
    report: Report | None = None,
) -> Outcome:
    """Train a problem with simulated workers, each on its own virtual core.

    Each worker reads the vertices of an edge one at a time, computes the gradient, then loads and
    stores each vertex, interleaved with the other workers. Access to one block of coordinates is
    atomic. The same settings give bitwise identical results. Collisions are always recorded and
    lost updates are counted exactly.

    Args:
        problem: the problem to train.
        settings: the training settings.
        times: the simulated access times.
        report: called after each epoch with its number and metrics.

    Raises:
        ValueError: if the data is corrupt or the settings do not support the problem.
        Diverged: if the parameters become non-finite.
    """
    training = Training(problem, settings)
    instance, settings = training.instance, training.settings
    times = times or AccessTimes()
    workers = Interleaved(instance, settings, times, training.x)
    jitter_rng = np.random.default_rng([settings.seed, 1])

    def run_epoch(step: Any, rng: np.random.Generator) -> float:
        edges_by_worker = split_among_workers(
            shuffle_edges(instance.edges, settings, rng), settings
        )
        factors = np.exp(times.jitter * jitter_rng.standard_normal(sum(map(len, edges_by_worker))))
        return workers.epoch(step, edges_by_worker, factors)

    training.run(run_epoch, report)
    collisions = None if settings.scheme == "averaging" else workers.collisions()
    return training.outcome(simulated=True, collisions=collisions)


class Interleaved:
    """Simulated workers that share x, and their collision statistics over all epochs.

    Worker w trains replica w mod len(x).

    Args:
        instance: the problem with its data.
        settings: supplies the scheme, `adds`, `delay` and, for HogWild++, `hold`.
        times: the simulated access times.
        x: the contiguous replicas (copies, d), which are trained in place.
    """

    def __init__(
        self, instance: Instance, settings: Settings, times: AccessTimes, x: NDArray[Any]
    ) -> None:
        self.instance = instance
        self.x = x
        self.ring = ring_of(x, settings.hold or 0)
        self.exchanging = settings.scheme == "hogwild++" and len(x) > 1
        self.locked, self.atomic, _ = settings.rules
        fields = {name: getattr(times, name) for name in Times._fields if name != "delay"}
        # Convert to float, because an int would make Numba compile everything again.
        self.times = Times(*map(float, Times(**fields, delay=settings.delay)))
        # One record per vertex of each replica, with its counters, last writer and lock holder.
        self.memory = np.zeros(instance.vertices * len(x), VERTEX)
        self.memory["writer"] = self.memory["holder"] = NO_WORKER
        self.counts = np.zeros(1, COUNTS)

    def epoch(
        self, step: float, shares: list[NDArray[np.int64]], slower: NDArray[np.float64]
    ) -> float:
        """Simulate one epoch, and return its duration in virtual seconds.

        Args:
            step: the step size gamma.
            shares: each worker's edges, in processing order.
            slower: the factor on each edge's gradient time, in the order of `shares`.
        """
        # Reset the number of completed edges, and the previous and current holder of the lock.
        self.counts[["left", "had", "has"]] = 0, NO_WORKER, NO_WORKER
        seconds = interleave(
            self.instance.costs,
            self.x.reshape(-1),
            self.x.dtype.type(step),
            self.locked,
            self.atomic,
            self.times,
            self.memory,
            _new_workers(self.instance, shares, slower, len(self.x)),
            self.counts,
            self.ring,
            self.exchanging,
        )
        if self.exchanging:
            exchange_around_ring(self.instance.costs, self.ring)
            seconds += self.times.exchange * self.x.size
        return float(seconds)

    def collisions(self) -> Collisions:
        """Return the collision statistics of all epochs so far."""
        memory, counts = self.memory, self.counts[0]

        def sum_over_replicas(counters: NDArray[np.int64]) -> NDArray[np.int64]:
            return counters.reshape(len(self.x), -1).sum(0)

        return Collisions(
            updates=sum_over_replicas(memory["stores"]),
            collided=sum_over_replicas(memory["collided"]),
            lost=sum_over_replicas(memory["stores"] - memory["kept"]),
            mean_lag=float(counts["lag"] / max(counts["updates"], 1)),
            max_lag=int(counts["most"]),
            gradient_collision_rate=float(counts["collided"] / max(counts["updates"], 1)),
        )


def _new_workers(
    instance: Instance, shares: list[NDArray[np.int64]], slower: NDArray[np.float64], copies: int
) -> Workers:
    """Create the workers' state for one epoch. `WORKER` describes its fields."""
    count = len(shares)
    ends = np.cumsum([len(share) for share in shares])
    state = np.zeros(count, WORKER)
    state["number"] = state["turn"] = np.arange(count)
    state["place"][1:], state["stop"] = ends[:-1], ends
    state["waits_for"] = NO_LOCK
    state["cluster"] = np.arange(count) % copies
    state["base"] = state["cluster"] * instance.vertices

    def buffers(width: int, dtype: Any = instance.start.dtype) -> NDArray[Any]:
        return np.empty((count, width), dtype)

    return Workers(
        state=state,
        order=np.concatenate(shares),
        slower=slower,
        seen=buffers(instance.most),
        change=buffers(instance.most),
        stamps=buffers(instance.most // instance.width, np.int64),
        register=buffers(instance.width),
        earliest=np.arange(2 * count) % count,
    )
