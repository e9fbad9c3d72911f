"""Compiled simulation of interleaved vertex accesses in virtual time.

A worker processes its edges like a thread in `loops`, but each memory access is a separate event.
The events of all workers run in order of virtual time. `interleave` repeatedly picks the earliest
worker, runs the function for its phase, and schedules its next event. An edge is one term of the
objective, and its vertices are the coordinates of x, or blocks of them, that it uses.

The state of a worker or a vertex is one record of a structured array. One array per field would
double the machine code and the compile time, because each call updates the reference counts of its
array arguments. In all functions, `me` is the `WORKER` record of the worker whose event is running.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .compiling import compiled, inlined, part
from .costs import begin, end, gradient, update, width
from .loops import LOCK_EDGE, LOCK_NOTHING, LOCK_ROUND_ROBIN
from .ring import exchange

READ, ENTER, LOAD, STORE, LEAVE, EXCHANGE = 0, 1, 2, 3, 4, 5
"""The phases in which a worker processes an edge.

It reads the vertices one by one, acquires any locks (ENTER), loads and stores each vertex, and
releases the locks (LEAVE). A zero gradient skips the loads and stores. In HogWild++, the first
worker of a cluster may exchange updates with the next cluster between two edges.
"""
NO_LOCK, GLOBAL_LOCK, TURN = -1, -2, -3
"""Values of `waits_for` other than a vertex: nothing, the global lock and the round-robin turn."""
NEVER = np.inf
"""The next event time of a worker that is blocked or finished."""
NO_WORKER = -1

VERTEX = np.dtype(
    [
        ("stores", np.int64),  # updates written to it
        ("collided", np.int64),  # updates with another store between their read and their own
        ("kept", np.int64),  # updates that have not been overwritten
        ("writer", np.int64),  # the worker that wrote it last, or NO_WORKER
        ("holder", np.int64),  # the worker that holds its lock, or NO_WORKER
    ]
)
"""The simulation state of one vertex."""

WORKER = np.dtype(
    [
        ("number", np.int64),
        ("place", np.int64),  # the index of its current edge in `Workers.order`
        ("stop", np.int64),  # the index after its last edge there
        ("turn", np.int64),  # the edge's position in the round-robin order
        ("time", np.float64),  # the time of its next event
        ("doing", np.int64),  # its phase
        ("first", np.int64),  # where the edge's vertices begin in `costs.vertices`
        ("touched", np.int64),  # the number of vertices in the edge
        ("vertex", np.int64),  # how many of them the current phase has processed
        ("moves", np.int64),  # whether the gradient is nonzero
        ("collided", np.int64),  # whether the update has collided in any vertex
        ("kept", np.int64),  # the `kept` of its current vertex, as it was at the load
        ("waits_for", np.int64),  # a vertex, `NO_LOCK`, `GLOBAL_LOCK` or `TURN`
        ("since", np.int64),  # the `waits` of `COUNTS` when it began to wait
        ("cluster", np.int64),  # its replica of x, and the number of that cluster's first worker
        ("base", np.int64),  # the index of that replica's first vertex
        ("finished", np.int64),  # the cluster's completed updates; used only in its first worker
        ("before", np.int64),  # the cluster's `finished` when the current edge began
        ("held", np.int64),  # 1 + edges since its exchange, or 0 without the token
    ]
)
"""The simulation state of one worker."""

COUNTS = np.dtype(
    [
        ("left", np.int64),  # edges completed in this epoch, i.e. that have passed LEAVE
        ("waits", np.int64),  # how often a worker has blocked, which orders the waiting ones
        ("had", np.int64),  # the latest worker to hold the global lock or the turn
        ("has", np.int64),  # the current holder of the global lock
        ("updates", np.int64),
        ("collided", np.int64),  # updates that collided in at least one vertex
        ("lag", np.int64),  # other workers' updates during an update, summed over all updates
        ("most", np.int64),  # the largest lag
    ]
)
"""Counters and lock state shared by all workers."""


class Times(NamedTuple):
    """Access times in seconds; see `simulated.AccessTimes`."""

    read: float
    compute: float
    load: float
    store: float
    transfer: float
    lock: float
    handoff: float
    exchange: float
    delay: float


class Workers(NamedTuple):
    """The state, edges and scratch space of all workers for one epoch."""

    state: NDArray[Any]  # (workers,) WORKER
    order: NDArray[np.int64]  # (|E|,) each worker's edges, concatenated
    slower: NDArray[np.float64]  # (|E|,) random factor on each gradient's compute time
    seen: NDArray[Any]  # (workers, coordinates of an edge)
    change: NDArray[Any]  # (workers, coordinates of an edge)
    stamps: NDArray[np.int64]  # (workers, vertices of an edge) each vertex's `stores` when read
    register: NDArray[Any]  # (workers, width) the loaded vertex
    earliest: NDArray[np.int64]  # (2 workers,) a tournament tree; see `schedule`


@compiled
def interleave(
    costs: Any,
    x: Any,
    step: Any,
    locked: int,
    atomic: bool,
    times: Any,
    memory: Any,
    workers: Any,
    counts: Any,
    ring: Any,
    exchanging: bool,
) -> float:
    """Run all workers through their edges, and return the elapsed virtual seconds.

    Args:
        x: all replicas of the parameters, concatenated.
        locked: the locking mode from `loops`.
        atomic: whether a store adds to the current value, instead of to the loaded one.
        memory: one `VERTEX` record per vertex of each replica.
        counts: an array of one `COUNTS` record.
        exchanging: whether HogWild++ clusters exchange their updates around `ring`.
    """
    elapsed = 0.0
    for w in range(len(workers.state)):
        me = workers.state[w]
        schedule(workers, w, 0.0 if me.place < me.stop else NEVER)
    while True:
        me = workers.state[workers.earliest[1]]
        next_time = me.time
        if next_time == NEVER:
            return elapsed
        if me.doing == READ:
            next_time = read(costs, x, locked, times, memory, workers, me)
        elif me.doing == ENTER:
            next_time = enter(costs.vertices, locked, times, memory, counts[0], me, next_time)
        elif me.doing == LOAD:
            next_time = load(costs, x, times, memory, workers, counts[0], me)
        elif me.doing == EXCHANGE:
            next_time += times.exchange * len(ring.x[0])
            exchange_replicas(costs, memory, ring, me)
        else:
            if me.doing == STORE:
                next_time += times.store
                store(costs, x, step, atomic, memory, workers, me)
            if me.doing == LEAVE:  # Also directly after the last store.
                leave(costs.vertices, locked, memory, workers, counts[0], me, next_time)
                if exchanging and me.number < len(ring.x):  # The first worker of a cluster.
                    handle_token(ring, me)
        if me.doing == READ and me.place == me.stop:  # The worker has finished its last edge.
            elapsed = max(elapsed, next_time)
            next_time = NEVER
            pass_token(ring, me)
        schedule(workers, me.number, next_time)


@inlined
def schedule(workers: Any, w: int, time: float) -> None:
    """Set the time of worker `w`'s next event, and update which worker has the earliest one.

    `earliest` is a tournament tree whose second half holds the workers as leaves. Node k holds the
    earlier of nodes 2k and 2k + 1, so node 1 holds the earliest. Ties go to the lower worker.
    """
    state, earliest = workers.state, workers.earliest
    state[w].time = time
    node = len(state) + w
    while node > 1:
        other = earliest[node ^ 1]  # The earliest worker below the sibling node.
        if (state[other].time, other) < (state[w].time, w):
            w = other
        node //= 2
        earliest[node] = w


@inlined
def is_in_other_cache(vertex: Any, me: Any) -> bool:
    """Return whether another worker wrote the vertex last, so that it is in another cache."""
    return vertex.writer != NO_WORKER and vertex.writer != me.number


@inlined
def read(costs: Any, x: Any, locked: int, times: Any, memory: Any, workers: Any, me: Any) -> float:
    """Read one vertex, and compute the gradient after the last. Return the next event's time."""
    edge, j, w, per_vertex = workers.order[me.place], me.vertex, me.number, width(costs)
    if j == 0:
        me.first = begin(costs, edge)
        me.touched = end(costs, edge) - me.first
        me.before = workers.state[me.cluster].finished
    next_time = me.time
    if me.touched:  # An empty edge has nothing to read.
        vertex = me.base + costs.vertices[me.first + j]
        for k in range(per_vertex):
            workers.seen[w, j * per_vertex + k] = x[vertex * per_vertex + k]
        workers.stamps[w, j] = memory[vertex].stores
        next_time = me.time + times.read + times.transfer * is_in_other_cache(memory[vertex], me)
        me.vertex = j + 1
    if me.vertex == me.touched:
        me.moves = gradient(costs, edge, workers.seen[w], workers.change[w])
        next_time += times.compute * me.touched * workers.slower[me.place] + times.delay
        me.vertex = 0
        # In round-robin order, a worker must take its turn even with a zero gradient.
        if locked == LOCK_ROUND_ROBIN or (me.moves and locked != LOCK_NOTHING):
            me.doing = ENTER
        else:
            me.doing = LOAD if me.moves else LEAVE
    return next_time


# Functions that take `vertices` instead of `costs` are compiled only once for all kinds of cost.


@part
def enter(
    vertices: Any, locked: int, times: Any, memory: Any, counts: Any, me: Any, now: float
) -> float:
    """Acquire a lock or the round-robin turn. Return the next event's time, or NEVER if blocked."""
    if locked == LOCK_EDGE:
        lock = vertices[me.first + me.vertex]
        is_free = memory[lock].holder == NO_WORKER
        next_time = now + times.lock + times.transfer * is_in_other_cache(memory[lock], me)
    else:
        if locked == LOCK_ROUND_ROBIN:
            lock, is_free = TURN, counts.left == me.turn
        else:
            lock, is_free = GLOBAL_LOCK, counts.has == NO_WORKER
        changes_hands = counts.had != NO_WORKER and counts.had != me.number
        next_time = now + times.lock + times.handoff * changes_hands
    if not is_free:
        counts.waits += 1
        me.since = counts.waits
        me.waits_for = lock
        return NEVER
    if locked == LOCK_EDGE:
        memory[lock].holder = me.number
        me.vertex += 1
        if me.vertex < me.touched:
            return next_time
    else:
        counts.had = counts.has = me.number
    me.vertex = 0
    me.doing = LOAD if me.moves else LEAVE
    return next_time


@inlined
def load(costs: Any, x: Any, times: Any, memory: Any, workers: Any, counts: Any, me: Any) -> float:
    """Load one vertex in order to update it. Return the next event's time."""
    vertex, per_vertex = me.base + costs.vertices[me.first + me.vertex], width(costs)
    if me.vertex == 0:
        lag = workers.state[me.cluster].finished - me.before
        counts.updates += 1
        counts.lag += lag
        counts.most = max(counts.most, lag)
    for k in range(per_vertex):
        workers.register[me.number, k] = x[vertex * per_vertex + k]
    me.kept = memory[vertex].kept
    me.doing = STORE
    return me.time + times.load + times.transfer * is_in_other_cache(memory[vertex], me)


@inlined
def store(costs: Any, x: Any, step: Any, atomic: bool, memory: Any, workers: Any, me: Any) -> None:
    """Update and store the loaded vertex. Storing the last vertex completes the edge's update."""
    j, w, per_vertex = me.vertex, me.number, width(costs)
    index = me.base + costs.vertices[me.first + j]
    vertex = memory[index]
    if vertex.stores != workers.stamps[w, j]:
        vertex.collided += 1
        me.collided = 1
    if atomic:
        me.kept = vertex.kept
    else:
        # Write back the loaded value, which loses any update stored by others since the load.
        for k in range(per_vertex):
            x[index * per_vertex + k] = workers.register[w, k]
    update(costs, x, index * per_vertex, workers.change[w], j * per_vertex, step)
    vertex.kept = me.kept + 1
    vertex.stores += 1
    vertex.writer = w
    me.vertex = j + 1
    me.doing = LOAD
    if me.vertex == me.touched:
        workers.state[me.cluster].finished += 1
        me.doing = LEAVE


@part
def leave(
    vertices: Any, locked: int, memory: Any, workers: Any, counts: Any, me: Any, now: float
) -> None:
    """Finish an edge: release its locks, wake waiting workers and advance to the next edge."""
    worker_count = len(workers.state)
    counts.left += 1
    counts.collided += me.collided
    me.collided = 0
    if locked == LOCK_ROUND_ROBIN:
        wake(workers, counts.left % worker_count, now)  # The worker whose turn is next.
    elif me.moves and locked == LOCK_EDGE:
        for k in range(me.first, me.first + me.touched):
            memory[vertices[k]].holder = NO_WORKER
            wake_longest_waiting(workers, vertices[k], now)
    elif me.moves and locked != LOCK_NOTHING:
        counts.has = NO_WORKER
        wake_longest_waiting(workers, GLOBAL_LOCK, now)
    me.place += 1
    me.turn += worker_count
    me.vertex = 0
    me.doing = READ


@part
def wake_longest_waiting(workers: Any, lock: int, now: float) -> None:
    """Wake the worker that has waited longest for `lock`."""
    longest = -1
    for w in range(len(workers.state)):
        if workers.state[w].waits_for == lock and (
            longest < 0 or workers.state[w].since < workers.state[longest].since
        ):
            longest = w
    if longest >= 0:
        wake(workers, longest, now)


@part
def wake(workers: Any, w: int, now: float) -> None:
    """Let worker `w` retry now if it is blocked."""
    if workers.state[w].waits_for != NO_LOCK:
        workers.state[w].waits_for = NO_LOCK
        schedule(workers, w, now)


@inlined
def handle_token(ring: Any, me: Any) -> None:
    """After an edge, start an exchange if the token has arrived, or pass it on if it is due."""
    if me.held > 0:
        me.held += 1
        if me.held > ring.hold:
            pass_token(ring, me)
    elif ring.token[0] == me.number:
        me.doing = EXCHANGE


@inlined
def exchange_replicas(costs: Any, memory: Any, ring: Any, me: Any) -> None:
    """Exchange with the next cluster, which moves both replicas into this worker's cache."""
    exchange(costs, ring, me.number)
    vertices = len(memory) // len(ring.x)
    for cluster in (me.number, (me.number + 1) % len(ring.x)):
        for vertex in range(cluster * vertices, (cluster + 1) * vertices):
            memory[vertex].writer = me.number
    me.held = 1
    me.doing = READ


@inlined
def pass_token(ring: Any, me: Any) -> None:
    """Pass the token to the next cluster if this worker holds it."""
    if me.held > 0:
        me.held = 0
        ring.token[0] = (me.number + 1) % len(ring.x)
