"""Compiled simulation of interleaved vertex accesses in virtual time.

A worker goes through its edges as a thread does in `loops`, but each of its accesses is an event
with a time of its own. The events of all workers are taken in the order of their times.

What is known of one worker, or of one vertex, is a record. An array for each field would double the
machine code, and the time to compile it: every call counts references to the arrays it is given.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .compiling import compiled, inlined, part
from .costs import begin, end, gradient, update, width
from .loops import EDGE, NOTHING, TURNS
from .ring import exchange

READ, ENTER, LOAD, STORE, LEAVE, EXCHANGE = 0, 1, 2, 3, 4, 5
"""What a worker does next: read its edge's vertices one by one, take what is locked, then load and
store each vertex, and leave the edge; at once, if the gradient moves nothing. Between two edges the
first of a cluster may exchange its x."""
NO_LOCK, OF_ALL, TURN = -1, -2, -3
"""What a worker can wait for beside the lock of a vertex: nothing, that of all of x, its turn."""
NEVER = np.inf
"""The time of the next event of a worker that waits or has done."""
NOBODY = -1

VERTEX = np.dtype(
    [
        ("stores", np.int64),
        ("collided", np.int64),
        ("kept", np.int64),  # updates whose effect is in the vertex now
        ("writer", np.int64),  # the worker that wrote it last, or NOBODY
        ("holder", np.int64),  # the worker that holds its lock, or NOBODY
    ]
)
"""What is known of a vertex of x."""

WORKER = np.dtype(
    [
        ("number", np.int64),
        ("place", np.int64),  # of its edge, in `Workers.order`
        ("stop", np.int64),  # where its edges end there
        ("turn", np.int64),  # the edge's number, if workers take turns
        ("time", np.float64),  # of its next event
        ("doing", np.int64),
        ("first", np.int64),  # where the edge's vertices begin in `costs.vertices`
        ("touched", np.int64),  # how many they are
        ("vertex", np.int64),  # to how many of them that was done
        ("moves", np.int64),  # whether the gradient moves anything
        ("collided", np.int64),  # whether the update has collided in any vertex
        ("kept", np.int64),  # the vertex's when it was loaded
        ("waits_for", np.int64),  # a lock
        ("since", np.int64),  # counted in waits
        ("cluster", np.int64),  # whose x it works on; also the first worker that does
        ("base", np.int64),  # where the vertices of that x begin
        ("finished", np.int64),  # the updates of its cluster, if it is the first
        ("before", np.int64),  # how many they were when the edge was begun
        ("held", np.int64),  # 1 and the edges since it exchanged; 0 without the token
    ]
)
"""What a worker is at."""

COUNTS = np.dtype(
    [
        ("left", np.int64),  # edges
        ("waits", np.int64),
        ("had", np.int64),  # who had the lock of all of x, or the turn, last
        ("has", np.int64),  # who has it
        ("updates", np.int64),
        ("collided", np.int64),  # updates that collided in at least one vertex
        ("lag", np.int64),  # the sum over all updates
        ("most", np.int64),  # the largest lag
    ]
)
"""What is counted of all workers together."""


class Times(NamedTuple):
    """What accesses take, in seconds; see `simulated.AccessTimes`."""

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
    state: NDArray[Any]  # (workers,) WORKER
    order: NDArray[np.int64]  # (|E|,) edges, those of one worker after those of another
    slower: NDArray[np.float64]  # (|E|,) how much longer than usual a gradient takes
    seen: NDArray[Any]  # (workers, coordinates of an edge)
    change: NDArray[Any]  # (workers, coordinates of an edge)
    stamps: NDArray[np.int64]  # (workers, vertices of an edge) `stores` when it was read
    register: NDArray[Any]  # (workers, width) what was loaded
    earliest: NDArray[np.int64]  # (2 workers,) a tree: see `schedule`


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
    """Have the workers go through their edges; returns the virtual seconds that this took."""
    taken = 0.0
    for w in range(len(workers.state)):
        me = workers.state[w]
        schedule(workers, w, 0.0 if me.place < me.stop else NEVER)
    while True:
        me = workers.state[workers.earliest[1]]
        after = me.time
        if after == NEVER:
            return taken
        if me.doing == READ:
            after = read(costs, x, locked, times, memory, workers, me)
        elif me.doing == ENTER:
            after = enter(costs.vertices, locked, times, memory, counts[0], me, after)
        elif me.doing == LOAD:
            after = load(costs, x, times, memory, workers, counts[0], me)
        elif me.doing == EXCHANGE:
            after += times.exchange * len(ring.x[0])
            swap(costs, memory, ring, me)
        else:
            if me.doing == STORE:
                after += times.store
                store(costs, x, step, atomic, memory, workers, me)
            if me.doing == LEAVE:
                leave(costs.vertices, locked, memory, workers, counts[0], me, after)
                if exchanging and me.number < len(ring.x):
                    attend(ring, me)
        if me.doing == READ and me.place == me.stop:
            taken = max(taken, after)
            after = NEVER
            pass_on(ring, me)
        schedule(workers, me.number, after)


@inlined
def schedule(workers: Any, w: int, time: float) -> None:
    """Set the time of the worker's next event, and find whose is the earliest of all.

    Workers are the leaves of a tree, from the middle of `earliest` on, and node k has the earlier
    of what nodes 2k and 2k + 1 have: so node 1 has that of all. Of equal times the first worker's.
    """
    state, earliest = workers.state, workers.earliest
    state[w].time = time
    node = len(state) + w
    while node > 1:
        other = earliest[node ^ 1]
        if (state[other].time, other) < (state[w].time, w):
            w = other
        node //= 2
        earliest[node] = w


@inlined
def far(vertex: Any, me: Any) -> bool:
    """Whether another worker wrote the vertex last."""
    return vertex.writer != NOBODY and vertex.writer != me.number


@inlined
def read(costs: Any, x: Any, locked: int, times: Any, memory: Any, workers: Any, me: Any) -> float:
    """Read a vertex, and after the last one compute the gradient."""
    edge, j, w, wide = workers.order[me.place], me.vertex, me.number, width(costs)
    if j == 0:
        me.first = begin(costs, edge)
        me.touched = end(costs, edge) - me.first
        me.before = workers.state[me.cluster].finished
    vertex = me.base + costs.vertices[me.first + j]
    for k in range(wide):
        workers.seen[w, j * wide + k] = x[vertex * wide + k]
    workers.stamps[w, j] = memory[vertex].stores
    after = me.time + times.read + times.transfer * far(memory[vertex], me)
    me.vertex = j + 1
    if j + 1 == me.touched:
        me.moves = gradient(costs, edge, workers.seen[w], workers.change[w])
        after += times.compute * me.touched * workers.slower[me.place] + times.delay
        me.vertex = 0
        if locked == TURNS or (me.moves and locked != NOTHING):
            me.doing = ENTER
        else:
            me.doing = LOAD if me.moves else LEAVE
    return after


# What is given vertices, and not the costs, is compiled once for costs of all kinds.


@part
def enter(
    vertices: Any, locked: int, times: Any, memory: Any, counts: Any, me: Any, now: float
) -> float:
    """Take a lock or one's turn, or wait for it."""
    vertex = vertices[me.first + me.vertex]
    if locked == EDGE:
        wanted, free = vertex, memory[vertex].holder == NOBODY
        after = now + times.lock + times.transfer * far(memory[vertex], me)
    else:
        if locked == TURNS:
            wanted, free = TURN, counts.left == me.turn
        else:
            wanted, free = OF_ALL, counts.has == NOBODY
        by_another = counts.had != NOBODY and counts.had != me.number
        after = now + times.lock + times.handoff * by_another
    if not free:
        counts.waits += 1
        me.since = counts.waits
        me.waits_for = wanted
        return NEVER
    if locked == EDGE:
        memory[vertex].holder = me.number
        me.vertex += 1
        if me.vertex < me.touched:
            return after
    else:
        counts.had = counts.has = me.number
    me.vertex = 0
    me.doing = LOAD if me.moves else LEAVE
    return after


@inlined
def load(costs: Any, x: Any, times: Any, memory: Any, workers: Any, counts: Any, me: Any) -> float:
    """Load a vertex, to add to it."""
    vertex, wide = me.base + costs.vertices[me.first + me.vertex], width(costs)
    if me.vertex == 0:
        others = workers.state[me.cluster].finished - me.before
        counts.updates += 1
        counts.lag += others
        counts.most = max(counts.most, others)
    for k in range(wide):
        workers.register[me.number, k] = x[vertex * wide + k]
    me.kept = memory[vertex].kept
    me.doing = STORE
    return me.time + times.load + times.transfer * far(memory[vertex], me)


@inlined
def store(costs: Any, x: Any, step: Any, atomic: bool, memory: Any, workers: Any, me: Any) -> None:
    """Store what was loaded and added to; the edge's last vertex finishes the update."""
    j, w, wide = me.vertex, me.number, width(costs)
    at = me.base + costs.vertices[me.first + j]
    vertex = memory[at]
    if vertex.stores != workers.stamps[w, j]:
        vertex.collided += 1
        me.collided = 1
    if atomic:
        me.kept = vertex.kept
    else:
        for k in range(wide):
            x[at * wide + k] = workers.register[w, k]
    update(costs, x, at * wide, workers.change[w], j * wide, step)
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
    """The edge is done with: unlock what is locked, and go on to the next one."""
    count = len(workers.state)
    counts.left += 1
    counts.collided += me.collided
    me.collided = 0
    if locked == TURNS:
        wake(workers, counts.left % count, now)
    elif me.moves and locked == EDGE:
        for k in range(me.first, me.first + me.touched):
            memory[vertices[k]].holder = NOBODY
            wake_longest(workers, vertices[k], now)
    elif me.moves and locked != NOTHING:
        counts.has = NOBODY
        wake_longest(workers, OF_ALL, now)
    me.place += 1
    me.turn += count
    me.vertex = 0
    me.doing = READ


@part
def wake_longest(workers: Any, lock: int, now: float) -> None:
    """The worker that has waited longest for that lock tries again."""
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
    """A worker tries again, if it waits."""
    if workers.state[w].waits_for != NO_LOCK:
        workers.state[w].waits_for = NO_LOCK
        schedule(workers, w, now)


@inlined
def attend(ring: Any, me: Any) -> None:
    """After an edge: exchange when the token comes, and pass it on when its time is over."""
    if me.held > 0:
        me.held += 1
        if me.held > ring.hold:
            pass_on(ring, me)
    elif ring.token[0] == me.number:
        me.doing = EXCHANGE


@inlined
def swap(costs: Any, memory: Any, ring: Any, me: Any) -> None:
    """Exchange; what both clusters have is in this worker's cache then."""
    exchange(costs, ring, me.number)
    vertices = len(memory) // len(ring.x)
    for cluster in (me.number, (me.number + 1) % len(ring.x)):
        for vertex in range(cluster * vertices, (cluster + 1) * vertices):
            memory[vertex].writer = me.number
    me.held = 1
    me.doing = READ


@inlined
def pass_on(ring: Any, me: Any) -> None:
    """The token, if the worker holds it: to the next cluster."""
    if me.held > 0:
        me.held = 0
        ring.token[0] = (me.number + 1) % len(ring.x)
