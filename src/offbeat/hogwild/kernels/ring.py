"""HogWild++: per-cluster model replicas synchronized by a token ring.

A core that writes to a cache line invalidates it in all other cores, so workers that share x slow
each other down even if they never touch the same coordinate. Here, workers share x only within
their cluster. The cluster that holds the token exchanges its changes with the next one on the ring,
trains for a while, and passes the token on. With the holder i, the next cluster j, and beta and
lambda from `exchange_weights`:

    change <- x_i - snapshot_i
    x_i, x_j <- lambda x_j + (1 - lambda) snapshot_i + beta change, x_j + beta change
    snapshot_i <- x_i

Differences: at the end of an epoch, all workers synchronize and every cluster makes an exchange.
The evaluated model is the mean of the replicas. Changes are exchanged however small they are.
Reference: Zhang, Hsieh, Akella, "HogWild++: A New Mechanism for Decentralized Asynchronous
Stochastic Gradient Descent", ICDM 2016.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import brentq

from .compiling import compiled, part
from .costs import update, width

MIN_HOLD_EDGES = 64
"""The minimum default `hold`, in edges. The paper's authors recommend it for few clusters."""
UPDATED_PER_EXCHANGED = 8.0
"""The target ratio of coordinates updated by all clusters to coordinates exchanged."""


class Ring(NamedTuple):
    """The replicas of all clusters, and the state of their token ring."""

    x: NDArray[Any]  # (clusters, d)
    snapshots: NDArray[Any]  # (clusters, d) each replica after its last exchange
    token: NDArray[np.int64]  # (1,) the cluster that holds the token
    share: Any
    """beta: the fraction of a cluster's change that is applied to its own and the next replica."""
    mixing: Any
    """lambda: how far a cluster's replica moves toward the next one."""
    hold: int
    """tau_0: the number of edges a cluster processes between an exchange and passing the token."""


def exchange_weights(clusters: int) -> tuple[float, float]:
    """Return beta and lambda for n clusters: beta + beta^n = 1 and lambda = 1 - beta^(n - 1)."""
    if clusters < 2:
        return 1.0, 0.0
    beta: Any = brentq(lambda beta: beta + beta**clusters - 1, 0.5, 1.0)
    return float(beta), float(1 - beta ** (clusters - 1))


def ring_of(x: NDArray[Any], hold: int) -> Ring:
    """Create a ring from identical replicas `x` (clusters, d)."""
    beta, mixing = map(x.dtype.type, exchange_weights(len(x)))
    return Ring(
        x=x,
        snapshots=x.copy(),
        token=np.zeros(1, np.int64),
        share=beta,
        mixing=mixing,
        hold=hold,
    )


def default_hold(coordinates: int, touched: float, clusters: int) -> int:
    """Return how many edges to hold the token for, so that exchanges take little of the time.

    Args:
        coordinates: the size of x. An exchange visits every coordinate.
        touched: the mean number of coordinates per edge.
        clusters: the number of clusters, which all train meanwhile.
    """
    return max(MIN_HOLD_EDGES, math.ceil(UPDATED_PER_EXCHANGED * coordinates / touched / clusters))


@compiled
def exchange_around_ring(costs: Any, ring: Any) -> None:
    """Make one exchange per cluster, once all workers have finished the epoch."""
    for cluster in range(len(ring.x)):
        exchange(costs, ring, cluster)


@part
def exchange(costs: Any, ring: Any, cluster: int) -> None:
    """Add this cluster's changes to the next cluster's replica, and move toward that replica.

    This is the module docstring's rule, with i = `cluster`. Cluster j keeps training meanwhile.
    """
    replica, snapshot = ring.x[cluster], ring.snapshots[cluster]
    next_replica = ring.x[(cluster + 1) % len(ring.x)]
    beta, mixing, per_vertex = ring.share, ring.mixing, width(costs)
    if per_vertex == 1:
        for k in range(len(replica)):
            change, theirs = beta * (replica[k] - snapshot[k]), next_replica[k]
            next_replica[k] = theirs + change
            snapshot[k] = mixing * theirs + (1 - mixing) * snapshot[k] + change
            replica[k] = snapshot[k]
        return
    # Blocks of coordinates go through `update`, because some costs project them.
    change, zeros = np.empty(per_vertex, replica.dtype), np.zeros(per_vertex, replica.dtype)
    for first in range(0, len(replica), per_vertex):
        for k in range(per_vertex):
            change[k] = beta * (replica[first + k] - snapshot[first + k])
            theirs = next_replica[first + k]
            replica[first + k] = mixing * theirs + (1 - mixing) * snapshot[first + k] + change[k]
        update(costs, next_replica, first, change, 0, -1)  # A step of -1 adds the change.
        update(costs, replica, first, zeros, 0, 0)  # A step of 0 only projects.
        for k in range(per_vertex):
            snapshot[first + k] = replica[first + k]
