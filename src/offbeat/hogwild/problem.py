"""The interface of problems with separable costs.

A separable cost is a mean of terms, called edges. Each uses only a few vertices, which are
coordinates of x or blocks of them. A `SparseProblem` holds settings, and builds the `Instance` with
the data that `train` and `simulate` pass to the compiled kernels.
"""

from __future__ import annotations

import functools
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..util.file_cache import file_cache
from .hypergraph import Hypergraph, Sparsity
from .kernels.costs import objective as mean_cost
from .kernels.kinds import Costs

Errors = Callable[[NDArray[Any]], dict[str, float]]


@dataclass(frozen=True, kw_only=True, eq=False)
class Instance:
    """A problem together with its data.

    Args:
        costs: the cost data passed to the compiled kernels.
        hypergraph: the vertices of each edge, or None for a dense problem.
        edges: number of edges, |E|.
        vertices: number of vertices.
        start: initial parameters (d,), where d is the number of vertices times their width.
        errors: metrics other than the objective, keyed by names such as "train error".
        optimum: the optimal objective, if known.
        step: a step size suited to this data, if not the problem's `step`.
    """

    costs: Costs
    hypergraph: Hypergraph | None
    edges: int
    vertices: int
    start: NDArray[Any]
    errors: Errors
    optimum: float | None = None
    step: float | None = None

    def objective(self, x: NDArray[Any]) -> float:
        """Return f(x), the mean cost over edges, for x of shape (d,)."""
        return float(mean_cost(self.costs, self.edges, x))

    @functools.cached_property
    def sparsity(self) -> Sparsity:
        """The measured Omega, Delta and rho."""
        if self.hypergraph is None:
            return Sparsity(omega=self.vertices, delta=1.0, rho=1.0)
        return self.hypergraph.sparsity()

    def sizes(self) -> NDArray[np.int64]:
        """The number of vertices in each edge, shape (|E|,)."""
        if self.hypergraph is None:
            return np.full(self.edges, self.vertices)
        return np.diff(self.hypergraph.offsets)

    @functools.cached_property
    def most(self) -> int:
        """The number of coordinates in the largest edge."""
        return int(self.sizes().max()) * self.width

    @property
    def width(self) -> int:
        """The number of coordinates per vertex."""
        return len(self.start) // self.vertices


class SparseProblem(ABC):
    """Base class of sparse separable objectives. Subclasses are frozen dataclasses."""

    step: ClassVar[float]
    """A step size suited to the default settings."""

    @abstractmethod
    def build(self, precision: DTypeLike) -> Instance:
        """Generate or load the data in the given floating-point precision.

        Raises:
            ValueError: if the data is missing or corrupt.
        """

    def instance(self, precision: DTypeLike = np.float32) -> Instance:
        """Return the problem with its data. Recent instances are cached."""
        return _build_cached(self, np.dtype(precision))


def _named_files(problem: SparseProblem, precision: object) -> list[str]:
    """Return the files that the settings name. Changing one invalidates the cached instance."""
    texts = (str(value) for value in vars(problem).values() if isinstance(value, str | os.PathLike))
    return [path for path in texts if os.path.isfile(os.path.expanduser(path))]


@file_cache(_named_files, maxsize=4)
def _build_cached(problem: SparseProblem, precision: np.dtype[Any]) -> Instance:
    return problem.build(precision)
