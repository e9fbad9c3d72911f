"""Input graphs for cut problems: image grids and DIMACS files."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ..problems.problem import DataError
from ..textio.text import read_lines

MAX_CAPACITY = 2**30 - 1
"""The largest capacity allowed in a file. SciPy sums the flows of both directions in 32 bits."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Graph:
    """An undirected graph with terminals, the extra vertices that a cut must separate.

    Args:
        vertices: number of vertices, excluding the terminals.
        ways: number of terminals.
        ends: endpoints of each edge (|E|, 2), the smaller first; (v, v) for an edge from v to a
            terminal.
        terminals: terminal of each edge (|E|,), or -1 for an edge between two vertices.
        weights: positive integer weight of each edge (|E|,).
    """

    vertices: int
    ways: int
    ends: NDArray[np.int64]
    terminals: NDArray[np.int64]
    weights: NDArray[np.int64]

    def take(self, edges: NDArray[np.int64]) -> Graph:
        """Return the graph with only these edges, in this order."""
        return replace(
            self,
            ends=self.ends[edges],
            terminals=self.terminals[edges],
            weights=self.weights[edges],
        )

    def minimum_cut(self) -> int:
        """Return the weight of the minimum cut between terminal 1 (source) and 0 (sink)."""
        # Imported here, because the import is slow.
        from scipy.sparse import csr_array
        from scipy.sparse.csgraph import maximum_flow

        sink, source = self.vertices, self.vertices + 1
        ends = self.ends.copy()
        to_terminal = self.terminals >= 0
        ends[to_terminal, 1] = np.where(self.terminals[to_terminal] == 1, source, sink)
        arcs = np.concatenate([ends, ends[:, ::-1]]).astype(np.int32)  # As SciPy 1.13 requires.
        weights = np.concatenate([self.weights, self.weights]).astype(np.int32)
        size = self.vertices + 2
        capacities = csr_array((weights, (arcs[:, 0], arcs[:, 1])), shape=(size, size))
        return int(maximum_flow(capacities, source, sink).flow_value)


def grid(image: NDArray[np.float64], ways: int, capacity: int) -> Graph:
    """Build the graph of an image (depth, rows, columns) with intensities from 0 to 1.

    The weight between neighboring pixels is capacity * exp(-(difference * (ways - 1))^2), rounded.
    The weight between a pixel and a terminal, whose intensity is label / (ways - 1), is capacity *
    max(0, 1 - distance * (ways - 1)). Edges of weight 0 are omitted, but each pixel keeps at least
    one edge, to a neighbor or to its nearest terminal.
    """
    pixel_ids = np.arange(image.size).reshape(image.shape)
    ends, terminals, weights = list[NDArray[np.int64]](), list[NDArray[np.int64]](), []
    for axis, length in enumerate(image.shape):
        if length == 1:
            continue
        here = np.take(pixel_ids, range(length - 1), axis).ravel()
        there = np.take(pixel_ids, range(1, length), axis).ravel()
        difference = (image.ravel()[here] - image.ravel()[there]) * (ways - 1)
        ends.append(np.stack([here, there], axis=1))
        terminals.append(np.full(len(here), -1))
        weights.append(np.rint(capacity * np.exp(-(difference**2))).astype(np.int64))
    intensities = np.clip(image.ravel(), 0, 1)
    for label in range(ways):
        distance = np.abs(intensities - label / (ways - 1)) * (ways - 1)
        ends.append(np.stack([pixel_ids.ravel()] * 2, axis=1))
        terminals.append(np.full(image.size, label))
        weights.append(np.rint(capacity * np.maximum(0, 1 - distance)).astype(np.int64))
    weight = np.concatenate(weights)
    kept = weight > 0
    return Graph(
        vertices=image.size,
        ways=ways,
        ends=np.concatenate(ends)[kept],
        terminals=np.concatenate(terminals)[kept],
        weights=weight[kept],
    )


def read_image(path: Path) -> NDArray[np.float64]:
    """Read an image file as grayscale intensities (1, rows, columns) from 0 to 1.

    Raises:
        DataError: if the file is missing or is not an image.
    """
    # Imported here, because the import is slow.
    from PIL import Image, UnidentifiedImageError

    if not path.is_file():
        raise DataError(f"file not found: {path}")
    try:
        with Image.open(path) as picture:
            return np.asarray(picture.convert("L"), dtype=np.float64)[None] / 255
    except (UnidentifiedImageError, OSError) as error:
        raise DataError(f"{path} is not a readable image") from error


def read_dimacs(path: Path) -> Graph:
    """Read a DIMACS maximum-flow file, with lines `p max N M`, `n ID s` and `a U V CAPACITY`.

    Arcs are undirected, so an arc and its reverse must have the same capacity. Capacities are
    integers.

    Raises:
        DataError: if the file is invalid. The message names the offending line, if any.
    """
    reader = _Dimacs()
    for number, line in enumerate(read_lines(path, "graph file"), 1):
        try:
            reader.parse_line(line.split())
        except DataError as error:
            raise DataError(f"{path}, line {number}: {error}") from None
    reader.check_complete(path)
    graph = reader.build_graph()
    if not len(graph.weights):
        raise DataError(f"{path} has no arc with positive capacity except between the terminals")
    return graph


def _is_natural(word: str) -> bool:
    """Return whether `word` is a nonnegative integer of at most 18 digits."""
    return word.isascii() and word.isdigit() and len(word) <= 18


class _Dimacs:
    """A line-by-line parser of DIMACS maximum-flow files. Checks raise DataError."""

    def __init__(self) -> None:
        self.vertices = 0
        self.terminals: dict[str, int] = {}
        """The vertex numbers of the source "s" and the sink "t"."""
        self.arcs: dict[tuple[int, int], int] = {}
        """The capacity between each pair of vertices, the smaller first."""

    def parse_line(self, words: list[str]) -> None:
        """Parse the words of one line."""
        match words:
            case [] | ["c", *_]:
                pass
            case ["p", "max", *_] if self.vertices:
                raise DataError("duplicate `p max VERTICES ARCS` line")
            case ["p", "max", count, _] if _is_natural(count) and int(count) > 2:
                self.vertices = int(count)
            case ["n", name, ("s" | "t") as kind]:
                self._check_vertex(name)
                self._add_terminal(int(name), kind)
            case ["a", begin, end, capacity]:
                self._check_vertex(begin)
                self._check_vertex(end)
                self._add_arc(begin, end, capacity)
            case _:
                raise DataError(f"expected a p max, n, a or c line, got {' '.join(words)[:60]!r}")

    def _check_vertex(self, name: str) -> None:
        if not self.vertices:
            raise DataError("the `p max VERTICES ARCS` line must come first")
        if not _is_natural(name) or not 1 <= int(name) <= self.vertices:
            raise DataError(f"invalid vertex {name[:20]}: expected 1 to {self.vertices}")

    def _add_terminal(self, vertex: int, kind: str) -> None:
        if kind in self.terminals or vertex in self.terminals.values():
            raise DataError(
                f"vertex {vertex} cannot be {kind}: expected one s and one t at distinct vertices"
            )
        self.terminals[kind] = vertex

    def _add_arc(self, begin: str, end: str, capacity: str) -> None:
        if not _is_natural(capacity) or int(capacity) > MAX_CAPACITY:
            raise DataError(
                f"capacity {capacity[:20]} is not an integer from 0 to {MAX_CAPACITY:,}"
            )
        if begin == end:
            raise DataError(f"vertex {begin} has an arc to itself")
        low, high = sorted((int(begin), int(end)))
        if self.arcs.setdefault((low, high), int(capacity)) != int(capacity):
            raise DataError(
                f"the arc from {begin} to {end} has capacity {capacity}, but an earlier arc "
                f"between them has {self.arcs[low, high]}: the graph must be undirected"
            )

    def check_complete(self, path: Path) -> None:
        """After the last line, raise an error if the file lacks anything."""
        if not self.vertices:
            raise DataError(f"{path} has no line `p max VERTICES ARCS`")
        if len(self.terminals) < 2:
            raise DataError(f"{path} has no line `n ID {'t' if 's' in self.terminals else 's'}`")
        touched = set(itertools.chain.from_iterable(self.arcs))
        isolated = next((v for v in range(1, self.vertices + 1) if v not in touched), None)
        if isolated is not None:
            raise DataError(f"{path} has no arc incident to vertex {isolated}")

    def build_graph(self) -> Graph:
        """Build the graph, renumbering the vertices from 0 without the two terminals."""
        source, sink = self.terminals["s"], self.terminals["t"]
        label = {sink: 0, source: 1}
        non_terminals = [v for v in range(1, self.vertices + 1) if v not in label]
        index_of = {vertex: k for k, vertex in enumerate(non_terminals)}
        ends, terminals, weights = [], [], []
        for (low, high), weight in self.arcs.items():
            # An arc between the terminals is in every cut, so it does not affect the solution.
            if not weight or (low in label and high in label):
                continue
            non_terminal_ends = [index_of[v] for v in (low, high) if v in index_of]
            ends.append((non_terminal_ends[0], non_terminal_ends[-1]))
            terminals.append(next((label[v] for v in (low, high) if v in label), -1))
            weights.append(weight)
        return Graph(
            vertices=len(non_terminals),
            ways=2,
            ends=np.array(ends, np.int64).reshape(-1, 2),
            terminals=np.array(terminals, np.int64),
            weights=np.array(weights, np.int64),
        )
