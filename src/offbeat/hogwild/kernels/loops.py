"""Compiled per-thread training loops: the paper's algorithm 1 and its baselines.

    for each edge e (one term of the objective) that the thread takes:
        read x_e
        compute the gradient of f_e there
        unless it is 0:
            [lock]
            for v in e:  x_v <- x_v - step * gradient_v
            [unlock]

The schemes differ in what they lock around the update: nothing, the edge's vertices, all of x, or
all of x in round-robin order. In HogWild++, each cluster of threads has its own replica of x.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .atomics import atomic_add, atomic_load, atomic_store, atomic_swap, nanoseconds, yield_core
from .compiling import compiled, part
from .costs import begin, end, fetch, gradient, is_projected, read_edge, update, width
from .ring import exchange

LOCK_NOTHING, LOCK_EDGE, LOCK_VECTOR, LOCK_ROUND_ROBIN = 0, 1, 2, 3
"""The locking modes: no lock, the edge's vertices, all of x, and all of x in round-robin order."""
PREFETCH_EDGES = 3
"""How many edges ahead a thread prefetches."""
SPINS_PER_YIELD = 256
"""How often a thread polls a lock before it yields the core."""
UPDATES, COLLIDED = 0, 1
"""The columns of `Watch.finished`."""
LAG_SUM, LAG_MAX = 0, 1
"""The columns of `Watch.lag`. An update's lag is the number of others that complete during it."""


class Rules(NamedTuple):
    """The settings of a run that the compiled loop needs."""

    locked: int
    """The locking mode: `LOCK_NOTHING`, `LOCK_EDGE`, `LOCK_VECTOR` or `LOCK_ROUND_ROBIN`."""
    atomic: bool
    """Whether coordinates are updated with atomic additions, instead of a read and a write."""
    delay_ns: int
    """How long to busy-wait after each gradient."""
    most: int
    """The number of coordinates in the largest edge."""
    chunk: int
    """The number of edges that a thread claims at a time."""


class Shared(NamedTuple):
    """The locks and counters that the threads share."""

    locks: NDArray[np.int32]  # (vertices,) 1 if held; index 0 is also the global lock
    taken: NDArray[np.int64]  # (1,) edges claimed in this epoch
    turn: NDArray[np.int64]  # (1,) updates made so far in this epoch
    stop: NDArray[np.int64]  # (1,) nonzero once the threads must stop


class Watch(NamedTuple):
    """Collision counters. Recording them (`on`) makes updates several times slower.

    Each update has a unique number. A thread collides at a vertex if another thread updates that
    vertex between its read and its write. `made` and `counted` both count each vertex's updates.
    `made` is per thread, and therefore exact. `counted` is shared like x, so it loses increments to
    the same races, and the difference estimates the lost updates.
    """

    on: bool
    last: NDArray[np.int64]  # (vertices,) number of the last update
    collisions: NDArray[np.int64]  # (threads, vertices)
    made: NDArray[np.int64]  # (threads, vertices)
    counted: NDArray[np.int64]  # (vertices,)
    finished: NDArray[np.int64]  # (threads, 8) updates and collided updates; one cache line each
    lag: NDArray[np.int64]  # (threads, 2) sum and maximum over a thread's updates


@compiled
def work(
    costs: Any,
    order: Any,
    x: Any,
    step: Any,
    rules: Any,
    shared: Any,
    watch: Any,
    ring: Any,
    thread: int,
) -> None:
    """Run training thread number `thread` on its share of the edges in `order`.

    `rules`, `shared`, `watch` and `ring` are the named tuples of those names. In HogWild++, `x` is
    the replica of this thread's cluster, and the cluster's first thread makes its exchanges.
    """
    # Buffers for the coordinates of x that an edge uses, and for its gradient.
    seen, change = np.empty(rules.most, x.dtype), np.empty(rules.most, x.dtype)
    # When watching, `stamps` holds the number of each vertex's last update at the time of the read.
    stamps = np.empty(rules.most if watch.on else 0, np.int64)
    round_robin, threads = rules.locked == LOCK_ROUND_ROBIN, len(watch.finished)
    # j indexes `order`. In round-robin order, a thread takes every n-th edge instead of chunks.
    j, chunk_end = (thread, len(order)) if round_robin else (0, 0)
    stride = threads if round_robin else 1
    clusters = len(ring.x)
    # `token_age` is 0 without the token, and otherwise 1 + the edges processed since the exchange.
    token_age = 0
    leads_cluster = clusters > 1 and thread < clusters
    while True:
        if j >= chunk_end and not round_robin:
            # Claim chunks dynamically, so that a slow thread takes fewer edges.
            j = atomic_add(shared.taken, 0, rules.chunk)
            chunk_end = min(j + rules.chunk, len(order))
        if j >= chunk_end or atomic_load(shared.stop, 0) != 0:
            if token_age > 0:  # Do not keep the HogWild++ token after finishing.
                atomic_store(ring.token, 0, (thread + 1) % clusters)
            return
        edge, updates_before = order[j], 0
        if j + PREFETCH_EDGES * stride < len(order):
            fetch(costs, order[j + PREFETCH_EDGES * stride], x)
        if watch.on:
            updates_before = total_updates(watch.finished)
            for k in range(begin(costs, edge), end(costs, edge)):
                stamps[k - begin(costs, edge)] = watch.last[costs.vertices[k]]
        read_edge(costs, edge, x, seen)
        is_nonzero = gradient(costs, edge, seen, change)
        if rules.delay_ns > 0:
            busy_wait(rules.delay_ns, shared)
        # Passing arrays to a call updates their reference counts, so avoid needless calls.
        needs_lock = rules.locked != LOCK_NOTHING and (is_nonzero or round_robin)
        if needs_lock:
            acquire_locks(costs, edge, rules, shared, j)
        if not is_nonzero:
            pass  # Rewriting unchanged values would invalidate other cores' caches.
        elif watch.on:
            lag = total_updates(watch.finished) - updates_before
            watch.lag[thread, LAG_SUM] += lag
            watch.lag[thread, LAG_MAX] = max(watch.lag[thread, LAG_MAX], lag)
            watched_write(costs, edge, x, change, step, rules, watch, stamps, thread)
            watch.finished[thread, UPDATES] += 1
        elif rules.atomic:
            write_atomically(costs, edge, x, change, step)
        else:
            write(costs, edge, x, change, step)
        if needs_lock:
            release_locks(costs, edge, rules, shared, j)
        # HogWild++: exchange when the token arrives, and pass it on `ring.hold` edges later.
        if leads_cluster and token_age == 0:
            if atomic_load(ring.token, 0) == thread:
                exchange(costs, ring, thread)
                token_age = 1
        elif leads_cluster:
            token_age += 1
            if token_age > ring.hold:
                atomic_store(ring.token, 0, (thread + 1) % clusters)
                token_age = 0
        j += stride


@part
def write(costs: Any, edge: int, x: Any, change: Any, step: Any) -> None:
    """x_v <- x_v - step * change_v for all v in e."""
    per_vertex, first = width(costs), np.uint64(begin(costs, edge))
    size = np.uint64(end(costs, edge)) - first
    if is_projected(costs):
        for j in range(size):
            update(costs, x, costs.vertices[first + j] * per_vertex, change, j * per_vertex, step)
    else:
        # Avoid calling `update`, which would change the reference counts of its arguments.
        for j in range(size):
            for k in range(per_vertex):
                x[costs.vertices[first + j] * per_vertex + k] -= step * change[j * per_vertex + k]


@part
def write_atomically(costs: Any, edge: int, x: Any, change: Any, step: Any) -> None:
    """Like `write`, but with atomic additions. Projected costs are not supported."""
    per_vertex, first = width(costs), np.uint64(begin(costs, edge))
    for j in range(np.uint64(end(costs, edge)) - first):
        for k in range(per_vertex):
            at = costs.vertices[first + j] * per_vertex + k
            atomic_add(x, at, -step * change[j * per_vertex + k])


@part
def watched_write(
    costs: Any,
    edge: int,
    x: Any,
    change: Any,
    step: Any,
    rules: Any,
    watch: Any,
    stamps: Any,
    thread: int,
) -> None:
    """Like `write` or `write_atomically`, but also record the update and its collisions."""
    per_vertex, first, threads = width(costs), begin(costs, edge), len(watch.finished)
    update_id = (watch.finished[thread, UPDATES] + 1) * threads + thread
    collided = 0
    for j in range(end(costs, edge) - first):
        vertex = costs.vertices[first + j]
        if watch.last[vertex] != stamps[j]:
            watch.collisions[thread, vertex] += 1
            collided = 1
        watch.made[thread, vertex] += 1
        if rules.atomic:
            for k in range(per_vertex):
                atomic_add(x, vertex * per_vertex + k, -step * change[j * per_vertex + k])
            atomic_add(watch.counted, vertex, 1)
        else:
            update(costs, x, vertex * per_vertex, change, j * per_vertex, step)
            watch.counted[vertex] += 1
        watch.last[vertex] = update_id
    watch.finished[thread, COLLIDED] += collided


@part
def acquire_locks(costs: Any, edge: int, rules: Any, shared: Any, number: int) -> None:
    """Acquire the scheme's locks. `number` is this update's position in the round-robin order."""
    if rules.locked == LOCK_EDGE:
        # Lock in increasing order, which prevents deadlock.
        for k in range(begin(costs, edge), end(costs, edge)):
            acquire_spin_lock(shared.locks, costs.vertices[k])
    elif rules.locked == LOCK_VECTOR:
        acquire_spin_lock(shared.locks, 0)
    elif rules.locked == LOCK_ROUND_ROBIN:
        spins = 0
        while atomic_load(shared.turn, 0) != number and atomic_load(shared.stop, 0) == 0:
            spins += 1
            if spins % SPINS_PER_YIELD == 0:
                yield_core()


@part
def release_locks(costs: Any, edge: int, rules: Any, shared: Any, number: int) -> None:
    """Release the locks that `acquire_locks` acquired."""
    if rules.locked == LOCK_EDGE:
        for k in range(begin(costs, edge), end(costs, edge)):
            atomic_store(shared.locks, costs.vertices[k], 0)
    elif rules.locked == LOCK_VECTOR:
        atomic_store(shared.locks, 0, 0)
    elif rules.locked == LOCK_ROUND_ROBIN:
        atomic_store(shared.turn, 0, number + 1)


@part
def acquire_spin_lock(locks: Any, at: int) -> None:
    """Acquire the spin lock `locks[at]`. While it is held, only read it, which is cheaper."""
    spins = 0
    while atomic_swap(locks, at, 1) != 0:
        while atomic_load(locks, at) != 0:
            spins += 1
            if spins % SPINS_PER_YIELD == 0:
                yield_core()


@part
def busy_wait(ns: int, shared: Any) -> None:
    """Busy-wait for `ns` nanoseconds, or until the threads must stop."""
    deadline = nanoseconds() + ns
    while nanoseconds() < deadline and atomic_load(shared.stop, 0) == 0:
        pass


@part
def total_updates(finished: Any) -> int:
    """Return the number of updates that all threads together have completed."""
    total = 0
    for thread in range(len(finished)):
        total += finished[thread, UPDATES]
    return total
