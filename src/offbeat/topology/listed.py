"""Static graphs defined by explicit edges or weights."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from io import IOBase
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import ArrayLike, NDArray

from ..util.numeric import convert_numbers
from .base import Topology
from .edge_file import read_edges

Entries = tuple[ArrayLike, ArrayLike, ArrayLike]
"""The rows, columns and weights of a matrix's nonzero entries."""


class Listed(Topology):
    """A static graph with explicit edges, whose adjacency and hash are cached."""

    @abstractmethod
    def _key(self) -> object:
        """Return a hashable value that identifies the graph."""

    @abstractmethod
    def _directed_edges(self) -> Iterable[tuple[int, int]]:
        """Return (sender, receiver) pairs, which may include duplicates and self-loops."""

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        receivers, _ = self._adjacency
        return receivers.get(rank, ())

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        _, senders = self._adjacency
        return senders.get(rank, ())

    @cached_property
    def _adjacency(self) -> tuple[dict[int, tuple[int, ...]], dict[int, tuple[int, ...]]]:
        edges = list(self._directed_edges())
        return _targets_by_source(edges), _targets_by_source((j, i) for i, j in edges)

    # Cache the hash, because `neighbors` hashes the topology at every step. Subclasses assign
    # `__hash__` again, since `@dataclass` would otherwise generate one.
    @cached_property
    def _hash(self) -> int:
        return hash(self._key())

    def __hash__(self) -> int:
        return self._hash


@dataclass(frozen=True, kw_only=True)
class Graph(Listed):
    """A static graph defined by edges (i, j): i sends to j, and j to i unless `directed`.

    Duplicate edges and self-loops are ignored.
    """

    edges: Sequence[tuple[int, int]]
    directed: bool = False

    def __post_init__(self) -> None:
        convert_numbers(self)
        object.__setattr__(self, "edges", tuple((int(i), int(j)) for i, j in self.edges))

    @classmethod
    def from_networkx(cls, graph: nx.Graph[Any]) -> Graph:
        """Convert a networkx graph, numbering nodes in `node_order` and ignoring attributes."""
        rank = {node: k for k, node in enumerate(node_order(graph))}
        edges = {(rank[i], rank[j]) for i, j in graph.edges()}
        if not graph.is_directed():
            edges = {(min(edge), max(edge)) for edge in edges}
        return cls(edges=sorted(edges), directed=graph.is_directed())

    __hash__ = Listed.__hash__

    def _key(self) -> object:
        return self.edges, self.directed

    def _directed_edges(self) -> Iterable[tuple[int, int]]:
        return self.edges if self.directed else _both_ways(self.edges)

    def require_size(self, size: int) -> None:
        _require_ranks("Graph", self.edges, size)


@dataclass(frozen=True, kw_only=True)
class EdgeList(Listed):
    """A static graph read from a text file with one line `i j` per edge from rank i to rank j.

    The file is a table with an optional header, or the output of networkx's `write_edgelist`.
    Nodes are numbered from 0 or from 1, or have names, which are ranked in sorted order. Weights
    and other attributes are ignored. The file may begin with the number of nodes. `#` starts a
    comment, as does `%` at the start of a line. Edges are bidirectional unless `directed`. The
    file is read once, at construction, and `path` is made absolute. Equality compares the path and
    the edges.

    The nodes are in the first two columns, or in those named `source` and `target`. They count as
    numbered from 1 if they run from 1 to the number of workers. Among names, `node2` sorts before
    `node10`. Ignored weights get a notice; to set mixing weights, use `WeightedGraph`.

    Raises ValueError, with the line number, if the file is malformed.
    """

    path: str
    directed: bool = False
    _advice = ""

    def __post_init__(self) -> None:
        path = Path(self.path).expanduser().absolute()
        object.__setattr__(self, "path", str(path))
        # Not a dataclass field, so that a saved config has the path but not the edges.
        edges, names, advice = read_edges(path)
        vars(self).update(_edges=edges, _names=names, _advice=advice)

    @property
    def edges(self) -> tuple[tuple[int, int], ...]:
        return vars(self)["_edges"]

    __hash__ = Listed.__hash__

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, EdgeList):
            return NotImplemented
        return self.path == other.path and self._key() == other._key()

    def _key(self) -> object:
        return self.edges, self.directed

    def _directed_edges(self) -> Iterable[tuple[int, int]]:
        return self.edges if self.directed else _both_ways(self.edges)

    @cached_property
    def _nodes(self) -> list[int]:
        return sorted({node for edge in self.edges for node in edge})

    def _first_number(self, size: int) -> int:
        """Return the number of rank 0 in the file: 1 if its nodes are exactly 1 to `size`.

        The absence of node 0 is not enough, since one round of `TimeVarying` may leave it out.
        """
        return int(self._nodes[0] == 1 and self._nodes[-1] == len(self._nodes) == size)

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        first = self._first_number(size)
        return tuple(node - first for node in super().out_neighbors(rank + first, size, round))

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        first = self._first_number(size)
        return tuple(node - first for node in super().in_neighbors(rank + first, size, round))

    def require_size(self, size: int) -> None:
        if not self._first_number(size):
            _require_ranks(Path(self.path).name, self.edges, size, self._advice)

    def validate(self, size: int) -> None:
        name, count = Path(self.path).name, len(self._nodes)
        first, last = self._nodes[0], self._nodes[-1]
        if size > 1 and (first > 1 or last - first >= count):  # No number of workers would fit.
            raise ValueError(
                f"{name} has {count} nodes with numbers from {first} to {last}: renumber them from "
                f"0 to {count - 1}, and use {count} workers{self._advice}"
            )
        if size > 1 and count != size:
            raise ValueError(
                f"{name} has {count} nodes but there are {size} workers: use {count} workers, or "
                f"change the file{self._advice}"
            )
        super().validate(size)


def require_same_numbering(topologies: Iterable[Topology], size: int) -> None:
    """Raise ValueError if the edge lists among `topologies` may give one node different ranks."""
    files = [topology for topology in topologies if isinstance(topology, EdgeList)]
    nodes = {tuple(vars(file)["_names"] or file._nodes) for file in files}
    if len(nodes) > 1 and any(vars(file)["_names"] or file._first_number(size) for file in files):
        raise ValueError(
            f"{', '.join(Path(file.path).name for file in files)} do not list the same nodes, so "
            "their ranks are ambiguous: number the nodes from 0 in every file"
        )


@dataclass(frozen=True, kw_only=True)
class WeightedGraph(Listed):
    """A static graph defined by its mixing matrix W of shape (n, n).

    `weights[i][j]` is the weight that worker i applies to worker j's vector. Columns must sum to 1
    (push-sum), and so must rows if the method needs a doubly stochastic W. Sums that miss 1 only
    by float32 rounding are corrected.
    """

    weights: Sequence[Sequence[float]]

    def __post_init__(self) -> None:
        if isinstance(self.weights, str | Path | IOBase):
            raise ValueError(
                f"weights is {str(self.weights)!r:.200}, but WeightedGraph needs a matrix; "
                "load the file first with np.loadtxt(path), adding delimiter=',' for a CSV file"
            )
        rows = tuple(tuple(float(weight) for weight in row) for row in self.weights)
        if rows and all(len(row) == len(rows) for row in rows):
            rows = tuple(map(tuple, _correct_rounding(np.array(rows)).tolist()))
        object.__setattr__(self, "weights", rows)

    __hash__ = Listed.__hash__

    def _key(self) -> object:
        return self.weights

    def _directed_edges(self) -> Iterable[tuple[int, int]]:
        return ((j, i) for i, row in enumerate(self.weights) for j, w in enumerate(row) if w)

    def column(self, rank: int, size: int, round: int) -> Mapping[int, float]:
        receivers = (rank, *self.out_neighbors(rank, size, round))
        return {i: self.weights[i][rank] for i in receivers}

    def require_size(self, size: int) -> None:
        for i, row in enumerate(self.weights):
            if len(row) != len(self.weights):
                raise ValueError(
                    f"row {i} of WeightedGraph has {len(row)} weights but there are "
                    f"{len(self.weights)} rows: expected a square matrix"
                )
        if len(self.weights) != size:
            raise ValueError(
                f"WeightedGraph is for {len(self.weights)} workers but there are {size}: use a "
                f"({size}, {size}) matrix or change the number of workers"
            )

    def validate(self, size: int) -> None:
        super().validate(size)
        require_column_stochastic(np.array(self.weights))


def _correct_rounding(W: NDArray[np.float64]) -> NDArray[np.float64]:
    """Rescale W (n, n) so that column and row sums within 1e-6 of 1 become 1."""
    column_gaps, row_gaps = 1 - W.sum(axis=0), 1 - W.sum(axis=1)
    column_error, row_error = np.abs(column_gaps).max(), np.abs(row_gaps).max()
    if column_error <= 1e-6 and row_error <= 1e-6 and max(column_error, row_error) > 1e-9:
        # Find a and b such that the rows and columns of W_ij (1 + a_i + b_j) sum to 1. This form
        # keeps zeros and symmetry.
        system = np.block([[np.diag(1 - row_gaps), W], [W.T, np.diag(1 - column_gaps)]])
        a, b = np.split(np.linalg.lstsq(system, np.r_[row_gaps, column_gaps], rcond=1e-6)[0], 2)
        scaled = W * (1 + a[:, None] + b)
        return (scaled + scaled.T) / 2 if np.array_equal(W, W.T) else scaled
    # Otherwise W is not doubly stochastic or needs no correction, so at most the columns are fixed.
    return W / (1 - column_gaps) if 1e-9 < column_error <= 1e-6 else W


def node_order(graph: nx.Graph[Any]) -> list[Any]:
    """Return a networkx graph's nodes in rank order: sorted if possible, else as inserted."""
    try:
        return sorted(graph.nodes)
    except TypeError:
        return list(graph.nodes)


def require_column_stochastic(W: NDArray[np.float64], tolerance: float = 1e-9) -> None:
    """Raise ValueError unless W (n, n) is square, non-negative and its columns sum to 1."""
    if W.ndim != 2 or W.shape[0] != W.shape[1]:
        raise ValueError(f"mixing matrix has shape {W.shape}: expected a square (n, n) matrix")
    rows, columns = W.nonzero()
    require_stochastic_columns((rows, columns, W[rows, columns]), len(W), tolerance)


def require_stochastic_columns(entries: Entries, size: int, tolerance: float = 1e-9) -> None:
    """Like `require_column_stochastic`, for the nonzero entries of a matrix (size, size)."""
    rows, columns, weights = map(np.asarray, entries)
    sums = np.bincount(columns, weights, size)
    invalid_weights = np.flatnonzero(~(weights >= 0))  # Unlike `weights < 0`, this also finds NaN.
    if len(invalid_weights):
        i, j, weight = (values[invalid_weights[0]] for values in (rows, columns, weights))
        raise ValueError(
            f"column {j} of the mixing matrix has weight {float(weight)} in row {i} (the column "
            f"sums to {float(sums[j])}): weights must be >= 0"
        )
    invalid_columns = np.flatnonzero(~(np.abs(sums - 1) <= tolerance))
    if len(invalid_columns):
        j = invalid_columns[0]
        raise ValueError(
            f"column {j} of the mixing matrix sums to {float(sums[j])}, not 1: divide it by its "
            "sum (W[i][j] is the weight that worker i applies to worker j's vector)"
        )


def _targets_by_source(edges: Iterable[tuple[int, int]]) -> dict[int, tuple[int, ...]]:
    """Map each i to the sorted targets j of its edges (i, j), ignoring self-loops."""
    targets: dict[int, set[int]] = {}
    for i, j in edges:
        if i != j:
            targets.setdefault(i, set()).add(j)
    return {i: tuple(sorted(js)) for i, js in targets.items()}


def _both_ways(edges: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    return [*edges, *((j, i) for i, j in edges)]


def _require_ranks(
    name: str, edges: Iterable[tuple[int, int]], size: int, advice: str = ""
) -> None:
    for i, j in edges:
        if not (0 <= i < size and 0 <= j < size):
            raise ValueError(
                f"{name} has an edge ({i}, {j}) but {size} workers, ranked from 0: "
                f"renumber its nodes or change the number of workers{advice}"
            )
