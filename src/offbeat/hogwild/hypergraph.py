"""Hypergraphs of separable costs: sparsity statistics and generators.

An edge is one term of the objective, and its vertices are the coordinates that the term uses. The
less the edges overlap, the less lock-free updates interfere with each other.

Source: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient Descent",
NIPS 2011, section 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .kernels.compiling import compiled

WORK = 400_000_000
"""The most vertex-edge incidences visited to compute rho. More would take seconds."""
MIN_CHANCE_OF_NEW_VERTEX = 1e-4
"""`random_edges` refuses to sample an edge if a draw is less likely than this to extend it."""
MAX_DRAWS = 1 << 20
"""The most vertices drawn in one batch."""


@dataclass(frozen=True, kw_only=True)
class Sparsity:
    """The sparsity statistics of the Hogwild! paper.

    Args:
        omega: maximum number of vertices in an edge.
        delta: maximum fraction of edges that contain one vertex.
        rho: maximum fraction of edges that intersect one edge, including itself.
        exact: whether rho is exact, rather than a lower bound from a truncated search.
    """

    omega: int
    delta: float
    rho: float
    exact: bool = True

    def __str__(self) -> str:
        qualifier = "" if self.exact else "at least "
        return f"Omega {self.omega:,}, Delta {self.delta:.3g}, rho {qualifier}{self.rho:.3g}"


@dataclass(frozen=True, kw_only=True, eq=False)
class Hypergraph:
    """A hypergraph stored as one list of vertices per edge. An edge may be empty.

    Args:
        offsets: start of each edge in `vertices`, then the end of the last; (|E| + 1,) int64.
        vertices: concatenated vertices, increasing within each edge; (entries,) int32.
        count: number of vertices.

    Raises:
        ValueError: if the offsets decrease, or an edge's vertices are not increasing.
    """

    offsets: NDArray[np.int64]
    vertices: NDArray[np.int32]
    count: int

    def __post_init__(self) -> None:
        message = "the offsets, and the vertices of each edge, must be in increasing order"
        if (np.diff(self.offsets) < 0).any():
            raise ValueError(message)
        continues_edge = np.ones(len(self.vertices) + 1, bool)
        continues_edge[self.offsets[:-1]] = False
        # Require increasing vertices, because threads lock them in this order to avoid deadlock.
        if (continues_edge[1:-1] & (np.diff(self.vertices) <= 0)).any():
            raise ValueError(message)

    @property
    def edges(self) -> int:
        return len(self.offsets) - 1

    def degrees(self) -> NDArray[np.int64]:
        """The number of edges that contain each vertex, shape (count,)."""
        return np.bincount(self.vertices, minlength=self.count)

    def sparsity(self) -> Sparsity:
        """Measure Omega, Delta and rho."""
        degrees = self.degrees()
        sizes = np.diff(self.offsets)
        # `incident[starts[v] : starts[v + 1]]` lists the edges that contain vertex v.
        incident = np.repeat(np.arange(self.edges), sizes)[np.argsort(self.vertices, kind="stable")]
        starts = np.concatenate([[0], np.cumsum(degrees)])
        # An edge intersects at most itself and the other edges of each of its vertices.
        bounds = sum_by_edge(self, degrees[self.vertices]) - sizes + 1
        bounds = np.minimum(bounds, self.edges)
        order = np.argsort(-bounds, kind="stable")
        intersections, exact = _max_intersections(
            self.offsets, self.vertices, starts, incident, bounds, order, WORK
        )
        return Sparsity(
            omega=int(sizes.max()),
            delta=float(degrees.max() / self.edges),
            rho=intersections / self.edges,
            exact=bool(exact),
        )


def sum_by_edge(hypergraph: Hypergraph, values: NDArray[Any]) -> NDArray[Any]:
    """Return the sum of each edge's `values` (entries,), shape (|E|,)."""
    sums = np.zeros(hypergraph.edges, values.dtype)
    # For an empty edge, `reduceat` would give the first value of the next one.
    nonempty = np.flatnonzero(np.diff(hypergraph.offsets))
    sums[nonempty] = np.add.reduceat(values, hypergraph.offsets[nonempty])
    return sums


@compiled
def _max_intersections(
    offsets: Any, vertices: Any, starts: Any, incident: Any, bounds: Any, order: Any, budget: int
) -> Any:
    """Return the most edges that intersect one edge, and whether the search was exhaustive.

    Edges are tried in decreasing `order` of their upper `bounds`, until no bound exceeds the best
    count or `budget` vertex-edge incidences have been visited.
    """
    counted_for = np.full(len(order), -1)  # The edge for which each edge was last counted.
    best = 0
    for edge in order:
        if bounds[edge] <= best:
            return best, True
        if budget < 0:
            return best, False
        count = 0
        for k in range(offsets[edge], offsets[edge + 1]):
            vertex = vertices[k]
            budget -= starts[vertex + 1] - starts[vertex]
            for i in range(starts[vertex], starts[vertex + 1]):
                if counted_for[incident[i]] != edge:
                    counted_for[incident[i]] = edge
                    count += 1
        best = max(best, count)
    return best, True


def circulant(edges: int, vertices: int, pattern: NDArray[np.int64]) -> Hypergraph:
    """Build a hypergraph whose edge e has vertices (e + a) mod `vertices`, for a in `pattern`.

    If `edges` is a multiple of `vertices`, every vertex is in the same number of edges, Delta is
    Omega / vertices, and rho is the number of differences a - b of the pattern over `vertices`.
    """
    touched = (np.arange(edges)[:, None] + pattern) % vertices
    offsets = np.arange(edges + 1, dtype=np.int64) * len(pattern)
    return Hypergraph(
        offsets=offsets, vertices=np.sort(touched).astype(np.int32).ravel(), count=vertices
    )


def pattern_for(omega: int, vertices: int, rho: float) -> NDArray[np.int64]:
    """Search for a pattern (omega,) whose circulant hypergraph has a rho close to `rho`.

    Consecutive vertices give the minimum, (2 Omega - 1) / vertices. A pattern in which no
    difference occurs twice gives the maximum, (Omega^2 - Omega + 1) / vertices. The patterns in
    between start with consecutive vertices and continue with widely spaced ones.
    """
    # Bisect the number of consecutive vertices. More of them give a smaller rho.
    low, high = 1, omega
    candidates: list[NDArray[np.int64]] = []
    while low <= high:
        consecutive = (low + high) // 2
        pattern = _spread_pattern(omega, vertices, consecutive)
        candidates.append(pattern)
        if count_differences(pattern, vertices) > rho * vertices:
            low = consecutive + 1
        else:
            high = consecutive - 1
    return min(
        candidates, key=lambda pattern: abs(count_differences(pattern, vertices) - rho * vertices)
    )


def count_differences(pattern: NDArray[np.int64], vertices: int) -> int:
    """Count the pattern's distinct pairwise differences modulo `vertices`, including 0."""
    has_difference = np.zeros(vertices, bool)
    # Loop, because all differences at once would take Omega^2 memory.
    for vertex in pattern:
        has_difference[(vertex - pattern) % vertices] = True
    return int(has_difference.sum())


def _spread_pattern(omega: int, vertices: int, consecutive: int) -> NDArray[np.int64]:
    """Start with `consecutive` adjacent vertices, then greedily add those with new differences."""
    rng = np.random.default_rng(omega)
    pattern = np.arange(consecutive, dtype=np.int64)
    has_difference = np.zeros(vertices, bool)
    # Mark the differences between the consecutive vertices.
    has_difference[pattern] = has_difference[-pattern % vertices] = True
    while len(pattern) < omega:
        candidates = rng.integers(consecutive, vertices, 32)
        candidates = candidates[~np.isin(candidates, pattern)]
        gaps = (candidates[:, None] - pattern) % vertices
        if len(candidates):
            best = int(np.argmax((~has_difference[gaps]).sum(1)))
            pattern = np.append(pattern, candidates[best])
            has_difference[gaps[best]] = has_difference[-gaps[best] % vertices] = True
    return pattern


def random_edges(
    sizes: NDArray[np.int64], vertices: int, skew: float, rng: np.random.Generator
) -> Hypergraph:
    """Sample edges of the given sizes, each with distinct vertices.

    The k-th vertex of a random order has probability proportional to 1 / k^skew. A duplicate within
    an edge is redrawn.

    Raises:
        ValueError: if `skew` is so large that drawing distinct vertices would take too long.
    """
    weights = np.arange(1, vertices + 1, dtype=np.float64) ** -skew
    cumulative = np.cumsum(weights)
    largest_size = int(sizes.max())
    # In the worst case, the largest edge lacks one vertex and already has the likeliest ones.
    chance_of_new = weights[largest_size - 1 :].sum() / cumulative[-1]
    if chance_of_new < MIN_CHANCE_OF_NEW_VERTEX:
        raise ValueError(
            f"skew is {skew:g}, too large to sample an edge of {largest_size:,} distinct vertices; "
            "use a smaller skew"
        )
    vertex_ids = rng.permutation(vertices)
    offsets = np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
    edge_of = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    drawn, last_edge = np.empty(len(edge_of), np.int32), np.full(vertices, -1)
    cumulative /= cumulative[-1]
    filled = 0
    while filled < len(drawn):
        # Draw no more than is certainly needed, since extra draws would change later results.
        ranks = np.searchsorted(cumulative, rng.random(min(len(drawn) - filled, MAX_DRAWS)))
        ranks = np.minimum(ranks, vertices - 1)
        filled = _fill_edges(ranks, vertex_ids, edge_of, last_edge, drawn, filled)
    # Sort outside the compiled code, because Numba's sort takes seconds to compile.
    for begin, end in pairwise(offsets.tolist()):
        drawn[begin:end].sort()
    return Hypergraph(offsets=offsets, vertices=drawn, count=vertices)


@compiled
def _fill_edges(
    ranks: Any, vertex_ids: Any, edge_of: Any, last_edge: Any, drawn: Any, filled: int
) -> int:
    """Append the sampled vertices to `drawn` from index `filled`, and return the next index.

    `ranks` are samples of k - 1, which `vertex_ids` maps to vertices. `edge_of` has the edge of
    each position in `drawn`, and `last_edge` the edge that last got each rank, to skip duplicates.
    """
    for rank in ranks:
        if last_edge[rank] != edge_of[filled]:
            last_edge[rank] = edge_of[filled]
            drawn[filled] = vertex_ids[rank]
            filled += 1
    return filled
