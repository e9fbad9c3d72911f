"""Hypergraphs of separable costs: sparsity statistics and generators.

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
RAREST = 1e-4
"""The lowest accepted probability that a draw gives the largest edge a vertex that it lacks."""
DRAWS = 1 << 20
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
        least = "" if self.exact else "at least "
        return f"Omega {self.omega:,}, Delta {self.delta:.3g}, rho {least}{self.rho:.3g}"


@dataclass(frozen=True, kw_only=True, eq=False)
class Hypergraph:
    """A hypergraph stored as one list of vertices per edge.

    Args:
        offsets: start of each edge in `vertices`, then the end of the last; (|E| + 1,) int64.
        vertices: concatenated vertices, increasing within each edge; (entries,) int32.
        count: number of vertices.

    Raises:
        ValueError: if an edge is empty or its vertices are not increasing.
    """

    offsets: NDArray[np.int64]
    vertices: NDArray[np.int32]
    count: int

    def __post_init__(self) -> None:
        wrong = "each edge must have at least one vertex, in increasing order"
        if (np.diff(self.offsets) < 1).any():
            raise ValueError(wrong)
        inside = np.ones(len(self.vertices), bool)
        inside[self.offsets[:-1]] = False
        # Threads acquire vertex locks in this order, which prevents deadlock.
        if (inside[1:] & (np.diff(self.vertices) <= 0)).any():
            raise ValueError(wrong)

    @property
    def edges(self) -> int:
        return len(self.offsets) - 1

    def degrees(self) -> NDArray[np.int64]:
        """The number of edges that contain each vertex, shape (count,)."""
        return np.bincount(self.vertices, minlength=self.count)

    def sparsity(self) -> Sparsity:
        degrees = self.degrees()
        sizes = np.diff(self.offsets)
        # `incident[starts[v] : starts[v + 1]]` lists the edges that contain vertex v.
        incident = np.repeat(np.arange(self.edges), sizes)[np.argsort(self.vertices, kind="stable")]
        starts = np.concatenate([[0], np.cumsum(degrees)])
        bounds = np.add.reduceat(degrees[self.vertices], self.offsets[:-1]) - sizes + 1
        bounds = np.minimum(bounds, self.edges)
        order = np.argsort(-bounds, kind="stable")
        most, exact = _most_met(self.offsets, self.vertices, starts, incident, bounds, order, WORK)
        return Sparsity(
            omega=int(sizes.max()),
            delta=float(degrees.max() / self.edges),
            rho=most / self.edges,
            exact=bool(exact),
        )


@compiled
def _most_met(
    offsets: Any, vertices: Any, starts: Any, incident: Any, bounds: Any, order: Any, work: int
) -> Any:
    """Return the most edges that intersect one edge, and whether the search was exhaustive.

    Edges are tried in decreasing `order` of their upper `bounds`, until no bound exceeds the best
    count or `work` incidences have been visited.
    """
    met_by = np.full(len(order), -1)
    most = 0
    for edge in order:
        if bounds[edge] <= most:
            return most, True
        if work < 0:
            return most, False
        met = 0
        for k in range(offsets[edge], offsets[edge + 1]):
            vertex = vertices[k]
            work -= starts[vertex + 1] - starts[vertex]
            for i in range(starts[vertex], starts[vertex + 1]):
                if met_by[incident[i]] != edge:
                    met_by[incident[i]] = edge
                    met += 1
        most = max(most, met)
    return most, True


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
    few, many = 1, omega
    found: list[NDArray[np.int64]] = []
    while few <= many:
        together = (few + many) // 2
        pattern = _spread(omega, vertices, together)
        found.append(pattern)
        if differences(pattern, vertices) > rho * vertices:
            few = together + 1
        else:
            many = together - 1
    return min(found, key=lambda pattern: abs(differences(pattern, vertices) - rho * vertices))


def differences(pattern: NDArray[np.int64], vertices: int) -> int:
    """Count the pattern's distinct pairwise differences modulo `vertices`, including 0."""
    present = np.zeros(vertices, bool)
    # Loop, because all differences at once would take Omega^2 memory.
    for vertex in pattern:
        present[(vertex - pattern) % vertices] = True
    return int(present.sum())


def _spread(omega: int, vertices: int, together: int) -> NDArray[np.int64]:
    """Start with `together` consecutive vertices, then greedily add those with new differences."""
    rng = np.random.default_rng(omega)
    pattern = np.arange(together, dtype=np.int64)
    present = np.zeros(vertices, bool)
    # Mark the differences between the consecutive vertices.
    present[pattern] = present[-pattern % vertices] = True
    while len(pattern) < omega:
        candidates = rng.integers(together, vertices, 32)
        candidates = candidates[~np.isin(candidates, pattern)]
        gaps = (candidates[:, None] - pattern) % vertices
        if len(candidates):
            best = int(np.argmax((~present[gaps]).sum(1)))
            pattern = np.append(pattern, candidates[best])
            present[gaps[best]] = present[-gaps[best] % vertices] = True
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
    chances = np.cumsum(weights)
    most = int(sizes.max())
    left = weights[most - 1 :].sum() / chances[-1]
    if left < RAREST:
        raise ValueError(
            f"skew is {skew:g}, too large to sample an edge of {most:,} distinct vertices; use a "
            "smaller skew"
        )
    names = rng.permutation(vertices)
    offsets = np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
    owners = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    drawn, taken_by = np.empty(len(owners), np.int32), np.full(vertices, -1)
    chances /= chances[-1]
    place = 0
    while place < len(drawn):
        # Draw no more than is certainly needed, since extra draws would change later results.
        numbers = np.searchsorted(chances, rng.random(min(len(drawn) - place, DRAWS)))
        numbers = np.minimum(numbers, vertices - 1)
        place = _give(numbers, names, owners, taken_by, drawn, place)
    # Sort outside the compiled code, because Numba's sort takes seconds to compile.
    for begin, end in pairwise(offsets.tolist()):
        drawn[begin:end].sort()
    return Hypergraph(offsets=offsets, vertices=drawn, count=vertices)


@compiled
def _give(numbers: Any, names: Any, owners: Any, taken_by: Any, drawn: Any, place: int) -> int:
    """Fill `drawn` from index `place`, skipping duplicates in an edge. Return the next index."""
    for number in numbers:
        if taken_by[number] != owners[place]:
            taken_by[number] = owners[place]
            drawn[place] = names[number]
            place += 1
    return place
