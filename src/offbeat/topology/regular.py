"""Standard static graphs: ring, complete graph, star, path, tree, torus and hypercube."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

from ..util.numeric import convert_numbers
from .base import Topology, require_minimum


@dataclass(frozen=True, kw_only=True)
class Ring(Topology):
    """Undirected ring: each worker is connected to the previous and the next rank."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        if size <= 2:
            return (1 - rank,) if size == 2 else ()
        return (rank - 1) % size, (rank + 1) % size

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class Complete(Topology):
    """Complete graph: all pairs of workers are connected."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        ranks = _ranks(size)
        return ranks[:rank] + ranks[rank + 1 :]

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class TwoCliques(Topology):
    """Two complete graphs of half the workers each, joined by an edge between their first ranks."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        half = size // 2
        peers = set(range(half) if rank < half else range(half, size))
        if rank in (0, half):
            peers |= {0, half}
        return tuple(sorted(peers - {rank}))

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class Star(Topology):
    """Star graph with rank 0 at the center."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return (0,) if rank else tuple(range(1, size))

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class DirectedRing(Topology):
    """Directed ring: i sends to i + 1 mod n."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return ((rank + 1) % size,) if size > 1 else ()

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return ((rank - 1) % size,) if size > 1 else ()


@dataclass(frozen=True, kw_only=True)
class Line(Topology):
    """Path graph: a ring without the edge between the last and the first worker."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return tuple(peer for peer in (rank - 1, rank + 1) if 0 <= peer < size)

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class Tree(Topology):
    """A full tree, filled level by level: worker i is the parent of b i + 1 to b i + b.

    Args:
        branching: number of children per worker, b.

    Raises ValueError if `branching` is below 1.
    """

    branching: int = 2

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_minimum("branching", self.branching, 1)

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        parent = ((rank - 1) // self.branching,) if rank else ()
        first = self.branching * rank + 1
        return (*parent, *range(first, min(first + self.branching, size)))

    in_neighbors = out_neighbors


@dataclass(frozen=True, kw_only=True)
class Torus(Topology):
    """A two-dimensional grid with wraparound; worker i is in row i // columns.

    Args:
        rows: number of rows. Defaults to the most nearly square grid, which is a ring for a prime
            number of workers.

    Raises ValueError if `rows` is below 1.
    """

    rows: int | None = None

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.rows is not None:
            require_minimum("rows", self.rows, 1)

    def shape(self, size: int) -> tuple[int, int]:
        """Return the numbers of rows and columns."""
        rows = self.rows or _squarest(size)
        return rows, size // rows

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        rows, columns = self.shape(size)
        row, column = divmod(rank, columns)
        peers = (
            (row - 1) % rows * columns + column,
            row * columns + (column - 1) % columns,
            row * columns + (column + 1) % columns,
            (row + 1) % rows * columns + column,
        )
        # Remove duplicates: with two rows or columns, opposite neighbors are the same worker.
        return tuple(peer for peer in dict.fromkeys(peers) if peer != rank)

    in_neighbors = out_neighbors

    def require_size(self, size: int) -> None:
        if self.rows and size % self.rows:
            below = size - size % self.rows
            near = [multiple for multiple in (below, below + self.rows) if multiple]
            raise ValueError(
                f"Torus(rows={self.rows}) needs a multiple of {self.rows} workers, not {size}: "
                f"use {' or '.join(map(str, near))}"
            )


@dataclass(frozen=True, kw_only=True)
class Hypercube(Topology):
    """Hypercube of n = 2^d workers: ranks that differ in one bit are neighbors."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return tuple(rank ^ (1 << k) for k in range(size.bit_length() - 1))

    in_neighbors = out_neighbors

    def require_size(self, size: int) -> None:
        if size & (size - 1):
            below = 1 << (size.bit_length() - 1)
            raise ValueError(
                f"Hypercube needs a power-of-two number of workers, not {size}: use {below} or "
                f"{2 * below}"
            )


# Cached, so that the n neighbor tuples of a complete graph share their integer objects.
@lru_cache(maxsize=16)
def _ranks(size: int) -> tuple[int, ...]:
    return tuple(range(size))


@lru_cache(maxsize=64)
def _squarest(size: int) -> int:
    """Return the largest divisor of `size` that is at most its square root."""
    return next(rows for rows in range(math.isqrt(size), 0, -1) if size % rows == 0)
