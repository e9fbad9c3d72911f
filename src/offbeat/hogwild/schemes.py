"""Synchronization schemes and training settings.

A scheme is the way in which threads share the parameters x. An edge is one term of the objective,
such as a sample, and its vertices are the coordinates that it uses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray

from ..util.arguments import require_at_least
from ..util.numeric import convert_numbers
from .kernels.loops import LOCK_EDGE, LOCK_NOTHING, LOCK_ROUND_ROBIN, LOCK_VECTOR

Scheme = Literal[
    "serial", "hogwild", "hogwild++", "locked", "round-robin", "vector-lock", "averaging"
]
"""How workers update the shared parameters."""
SCHEMES: tuple[Scheme, ...] = get_args(Scheme)
"""The names of all schemes."""
ABOUT: dict[Scheme, str] = {
    "serial": "one thread",
    "hogwild": "no locks",
    "hogwild++": "no locks; one replica per cluster of threads, synchronized around a ring",
    "locked": "locks all vertices of an edge during its update (AIG)",
    "round-robin": "threads update in round-robin order (RR)",
    "vector-lock": "one global lock held during each update",
    "averaging": "each thread trains a replica on all edges; the replicas are averaged",
}
"""A short description of each scheme."""
LOCKING_MODES: dict[Scheme, int] = {
    "serial": LOCK_NOTHING,
    "hogwild": LOCK_NOTHING,
    "hogwild++": LOCK_NOTHING,
    "locked": LOCK_EDGE,
    "round-robin": LOCK_ROUND_ROBIN,
    "vector-lock": LOCK_VECTOR,
    "averaging": LOCK_NOTHING,
}
"""What each scheme locks during an update, as a locking mode of the compiled loop."""
UNWATCHED: tuple[Scheme, ...] = ("hogwild++", "averaging")
"""Schemes with several replicas of x, for which `watch` is not supported."""
Adds = Literal["plain", "atomic"]
MAX_WORKERS = 65_536
MAX_DEFAULT_CLUSTERS = 4
"""The maximum default number of clusters for "hogwild++"."""
MAX_DELAY_SECONDS = 3600.0


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Training settings for a problem with separable costs.

    Each epoch visits every edge once, in a new random order of blocks, with a constant step size.
    Threads claim blocks dynamically and simulated workers take them in turn. Workers synchronize at
    the end of each epoch.

    Args:
        scheme: the synchronization scheme.
        workers: number of threads or simulated workers; must be 1 for "serial".
        epochs: number of passes over the edges.
        step: initial step size gamma, or None for the problem's default.
        decay: factor applied to the step size after each epoch.
        adds: "plain" reads and then writes a coordinate, so concurrent writes can be lost; "atomic"
            uses atomic addition, as in the paper.
        delay: artificial delay after each gradient, in seconds.
        block: number of consecutive edges kept together when shuffling. 1 gives a full shuffle,
            which takes up to twice as long if the data does not fit in the cache.
        clusters: number of model replicas for "hogwild++". Defaults to one per worker, up to 4,
            because the summed updates of many replicas overshoot.
        hold: tau_0 of "hogwild++", the number of edges a cluster processes between an exchange and
            passing the token. The default amortizes the exchange cost and is at least 64.
        seed: seed for shuffling.
        watch: record collisions, lost updates and lag. This slows down threaded runs.

    Raises:
        ValueError: if a field is out of range.

    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, algorithm 1 and section 7; Langford, Smola, Zinkevich, "Slow Learners are
    Fast", NIPS 2009; Zinkevich et al., "Parallelized Stochastic Gradient Descent", NIPS 2010;
    Zhang, Hsieh, Akella, "HogWild++: A New Mechanism for Decentralized Asynchronous Stochastic
    Gradient Descent", ICDM 2016.
    """

    scheme: Scheme = "hogwild"
    workers: int = 2
    epochs: int = 20
    step: float | None = None
    decay: float = 0.9
    adds: Adds = "plain"
    delay: float = 0.0
    block: int = 8
    clusters: int | None = None
    hold: int | None = None
    seed: int = 0
    watch: bool = False

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.scheme not in SCHEMES:
            raise ValueError(f"unknown scheme {self.scheme}; choose from {', '.join(SCHEMES)}")
        require_at_least(1, workers=self.workers, epochs=self.epochs, block=self.block)
        require_at_least(1, clusters=self.clusters, hold=self.hold)
        if self.workers > MAX_WORKERS:
            raise ValueError(f"workers is {self.workers}; it must be at most {MAX_WORKERS:,}")
        has_too_many_clusters = self.clusters is not None and self.clusters > self.workers
        if self.scheme == "hogwild++" and has_too_many_clusters:
            raise ValueError(
                f"{self.clusters} clusters exceed the {self.workers} workers: use fewer clusters"
            )
        if self.scheme == "serial" and self.workers != 1:
            raise ValueError(f"the serial scheme requires 1 worker, got {self.workers}")
        if self.step is not None and not (self.step > 0 and math.isfinite(self.step)):
            raise ValueError(f"step is {self.step:g}; it must be positive and finite")
        if not 0 < self.decay <= 1:
            raise ValueError(f"decay is {self.decay:g}; it must be above 0 and at most 1")
        if not 0 <= self.delay <= MAX_DELAY_SECONDS:
            raise ValueError(
                f"delay is {self.delay:g} seconds; it must be from 0 to {MAX_DELAY_SECONDS:g}"
            )
        require_at_least(0, seed=self.seed)
        if self.adds not in get_args(Adds):
            raise ValueError(f"adds is {self.adds!r:.200}; it must be plain or atomic")
        if self.watch and self.scheme in UNWATCHED:
            raise ValueError(
                f"watch is not supported with {self.scheme}, which uses several model replicas"
            )

    @property
    def copies(self) -> int:
        """The number of model replicas."""
        if self.scheme == "hogwild++":
            return self.clusters or min(self.workers, MAX_DEFAULT_CLUSTERS)
        return self.workers if self.scheme == "averaging" else 1

    @property
    def rules(self) -> tuple[int, bool, int]:
        """The locking mode, whether additions are atomic, and the delay in nanoseconds."""
        return LOCKING_MODES[self.scheme], self.adds == "atomic", round(self.delay * 1e9)


def shuffle_edges(
    edges: int, settings: Settings, rng: np.random.Generator
) -> list[NDArray[np.int64]]:
    """Return the edge order for one epoch; "averaging" has one order per worker."""
    count = settings.workers if settings.scheme == "averaging" else 1
    return [_shuffle_blocks(edges, settings.block, rng) for _ in range(count)]


def _shuffle_blocks(edges: int, block: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Return the edge indices, shuffled in blocks of `block` consecutive edges."""
    block = min(block, edges)
    blocks = -(-edges // block)  # Rounded up, so the last block may be incomplete.
    begins = block * rng.permutation(blocks)
    order = (begins[:, None] + np.arange(block)).ravel()
    return order if edges % block == 0 else order[order < edges]


def split_among_workers(
    edge_orders: list[NDArray[np.int64]], settings: Settings
) -> list[NDArray[np.int64]]:
    """Partition the result of `shuffle_edges` among the workers, keeping blocks together.

    In round-robin order, each worker gets every n-th edge.
    """
    workers = settings.workers
    if settings.scheme == "averaging" or workers == 1:
        return edge_orders
    (order,) = edge_orders
    block = 1 if settings.scheme == "round-robin" else min(settings.block, len(order))
    owner = np.arange(len(order)) // block % workers
    return [order[owner == k] for k in range(workers)]
