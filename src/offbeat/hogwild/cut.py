"""Two-way and multiway graph cuts, as a problem for Hogwild!.

A cut gives each vertex, such as a pixel, one of `ways` labels. Each label has a *terminal*, an
extra vertex that always has that label. The cut's weight is that of the edges whose ends differ.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..util.arguments import require_at_least
from ..util.numeric import convert_numbers
from .graphs import Graph, grid, read_dimacs, read_image
from .hypergraph import Hypergraph
from .kernels.kinds import CutCosts
from .problem import Instance, SparseProblem

MAX_EXACT_SIZE = 50_000
"""The most vertices for which the exact minimum cut is computed. Larger graphs take seconds."""
IMAGE_CAPACITY = 10
"""The largest edge weight in a graph built from an image."""


@dataclass(frozen=True, kw_only=True)
class GraphCut(SparseProblem):
    """Minimum cut between terminals, relaxed to points x_v on a simplex.

    f(x) = 1/|E| sum over undirected edges (u, v) of w_uv |x_u - x_v|_1, with each terminal fixed at
    a corner of the simplex. x_v is projected onto the simplex after each step. With two terminals,
    the optimal objective is computed by maximum flow.

    A synthetic image contains one ball per label except the first, with evenly spaced intensities
    and added noise. The integer weight between a pixel and a neighbor or terminal grows with the
    similarity of their intensities.

    Args:
        rows: height of the synthetic image.
        columns: width of the synthetic image.
        depth: number of slices. With more than one, pixels have six neighbors instead of four.
        ways: number of labels.
        noise: standard deviation of the noise added to the intensities, which are in [0, 1].
        seed: random seed.
        image: image file to use instead, converted to grayscale.
        graph: DIMACS maximum-flow file to use instead; it has two terminals.

    Raises:
        ValueError: if a field is out of range.

    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, section 2.
    """

    rows: int = 64
    columns: int = 64
    depth: int = 1
    ways: int = 2
    noise: float = 0.3
    seed: int = 0
    image: str | None = None
    graph: str | None = None

    step: ClassVar[float] = 0.01

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_at_least(1, rows=self.rows, columns=self.columns, depth=self.depth)
        require_at_least(2, ways=self.ways)
        require_at_least(0, noise=self.noise)
        if self.image is not None and self.graph is not None:
            raise ValueError(f"image {self.image} and graph {self.graph} are mutually exclusive")
        if self.graph is not None and self.ways != 2:
            raise ValueError(f"ways is {self.ways}, but a graph file has two terminals")

    def build(self, precision: DTypeLike) -> Instance:
        if self.graph is not None:
            graph = read_dimacs(Path(self.graph).expanduser())
        elif self.image is not None:
            image = read_image(Path(self.image).expanduser())
            graph = grid(image, self.ways, IMAGE_CAPACITY)
        else:
            graph = grid(self._draw(), self.ways, IMAGE_CAPACITY)
        # Training visits stored edges in blocks, so shuffle them to separate neighboring pixels.
        order = np.random.default_rng(self.seed).permutation(len(graph.weights))
        return cut_instance(graph.take(order), precision)

    def _draw(self) -> NDArray[np.float64]:
        """Return the intensities (depth, rows, columns) of a synthetic image."""
        rng = np.random.default_rng(self.seed)
        shape = np.array([self.depth, self.rows, self.columns])
        positions = np.stack(np.meshgrid(*map(np.arange, shape), indexing="ij"), axis=-1)
        image = np.zeros(shape)
        for label in range(1, self.ways):
            centre = shape * rng.uniform(0.25, 0.75, 3)
            radius = shape[1:].min() * rng.uniform(0.2, 0.35)
            inside = ((positions - centre) ** 2).sum(-1) < radius**2
            image[inside] = label / (self.ways - 1)
        return image + self.noise * rng.standard_normal(shape)


def cut_instance(graph: Graph, precision: DTypeLike = np.float32) -> Instance:
    """Build the cut problem for a graph."""
    # List each edge's vertices: both ends, or only one if the other end is a terminal.
    sizes = np.where(graph.terminals < 0, 2, 1)
    offsets = np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
    vertices = np.empty(offsets[-1], np.int32)
    vertices[offsets[:-1]] = graph.ends[:, 0]
    has_two_vertices = graph.terminals < 0
    vertices[offsets[:-1][has_two_vertices] + 1] = graph.ends[has_two_vertices, 1]
    edges = Hypergraph(offsets=offsets, vertices=vertices, count=graph.vertices)
    ways = graph.ways
    costs = CutCosts(
        offsets=edges.offsets,
        vertices=edges.vertices,
        weights=graph.weights.astype(precision),
        terminals=graph.terminals.astype(np.int32),
        ways=ways,
    )
    start = np.full(graph.vertices * ways, 1 / ways)

    def rounded_cut_weight(x: NDArray[Any]) -> dict[str, float]:
        """Return the cost of assigning each vertex its nearest label."""
        labels = x.reshape(-1, ways).argmax(1)
        other_labels = np.where(has_two_vertices, labels[graph.ends[:, 1]], graph.terminals)
        is_cut = labels[graph.ends[:, 0]] != other_labels
        return {"cut": float(graph.weights[is_cut].sum())}

    # Compute the optimum only if the total weight, which bounds the flow, fits SciPy's 32 bits.
    is_solvable = ways == 2 and graph.vertices <= MAX_EXACT_SIZE and graph.weights.sum() < 2**31
    return Instance(
        costs=costs,
        hypergraph=edges,
        edges=edges.edges,
        vertices=graph.vertices,
        start=start.astype(precision),
        errors=rounded_cut_weight,
        # A cut edge costs twice its weight, since its ends differ by 1 in both coordinates.
        optimum=2 * graph.minimum_cut() / edges.edges if is_solvable else None,
    )
