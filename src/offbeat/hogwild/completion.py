"""Low-rank matrix completion.

Each observed entry is an edge of the hypergraph. Its two vertices are a row of L and a row of R.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..util.arguments import require_at_least
from ..util.numeric import convert_numbers
from .hypergraph import Hypergraph
from .kernels.kinds import FactorCosts
from .problem import Instance, SparseProblem
from .ratings import Ratings, read_ratings

START_NOISE = 0.1
"""The share of the random factors in a start near the mean rating."""


@dataclass(frozen=True, kw_only=True)
class MatrixCompletion(SparseProblem):
    """Factorize a partially observed matrix Z as L R^T, using synthetic data or a ratings file.

    f(L, R) = 1/|E| sum over entries (u, v) of [(L_u . R_v - Z_uv)^2 + penalty / 2 (|L_u|^2 / n_u +
    |R_v|^2 / n_v)], n_u and n_v being the entries of that row and that column.

    The factors of a synthetic matrix are standard normal divided by rank^(1/4), so its entries have
    variance 1. Without noise and penalty, the optimal objective is 0.

    A ratings file has columns named user, item and rating, or userId and movieId. Otherwise its
    first three columns are used. IDs can be integers or text, and `#` starts a comment.

    Args:
        rows: number of rows of the synthetic matrix.
        columns: number of columns of the synthetic matrix.
        entries: number of distinct observed entries.
        noise: standard deviation of the noise added to each entry.
        rank: rank of the synthetic matrix and of L and R.
        penalty: L2 regularization coefficient mu.
        held_out: fraction of the entries used as the test set.
        seed: seed for the data, the initial factors and the test split.
        ratings: MovieLens file (u.data, ratings.dat or ratings.csv) to use instead of synthetic
            data. The default step size is divided by the ratings' root mean square, if above 1.
        least: lowest valid rating.
        most: highest valid rating.

    Raises:
        ValueError: if a field is out of range.

    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, section 2.
    """

    rows: int = 2000
    columns: int = 2000
    entries: int = 200_000
    noise: float = 0.1
    rank: int = 10
    penalty: float = 1.0
    held_out: float = 0.1
    seed: int = 0
    ratings: str | None = None
    least: float = 0.5
    most: float = 5.0

    step: ClassVar[float] = 0.05

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_at_least(
            1, rows=self.rows, columns=self.columns, entries=self.entries, rank=self.rank
        )
        require_at_least(0, noise=self.noise, penalty=self.penalty)
        if not 0 <= self.held_out < 1:
            raise ValueError(f"held_out is {self.held_out:g}; it must be at least 0 and below 1")
        if self.entries > self.rows * self.columns:
            raise ValueError(
                f"entries is {self.entries:,}, but a {self.rows:,} by {self.columns:,} matrix has "
                f"only {self.rows * self.columns:,}"
            )
        if not self.least < self.most:
            raise ValueError(f"least is {self.least:g}; it must be below most, {self.most:g}")

    def build(self, precision: DTypeLike) -> Instance:
        rng = np.random.default_rng(self.seed)
        if self.ratings is not None:
            observed = read_ratings(Path(self.ratings).expanduser(), self.least, self.most)
        else:
            observed = self._draw(rng)
        shuffled = rng.permutation(len(observed.values))
        held = round(self.held_out * len(shuffled))
        if held == len(shuffled):
            raise ValueError(
                f"held_out is {self.held_out:g}, which leaves none of {held:,} entries to train on"
            )
        test, train = observed.take(shuffled[:held]), observed.take(shuffled[held:])
        # x holds the rows of L and then those of R, so column v is vertex `rows + v`.
        vertices = observed.rows + observed.columns
        pairs = np.stack([train.row, observed.rows + train.column], axis=1).astype(np.int32)
        edges = Hypergraph(
            offsets=np.arange(len(pairs) + 1, dtype=np.int64) * 2,
            vertices=pairs.ravel(),
            count=vertices,
        )
        # Scale the initial factors so that their products are about as large as the ratings.
        mean_square = max(np.mean(train.values**2), 1e-12)
        scale = (mean_square / self.rank) ** 0.25
        factors = scale * rng.standard_normal((vertices, self.rank))
        if self.ratings is not None and (mean := train.values.mean()) > train.values.std():
            # Start near the mean rating, which is the best guess for rarely rated items.
            factors = math.sqrt(mean / self.rank) + START_NOISE * factors
        costs = FactorCosts(
            vertices=edges.vertices,
            ratings=train.values.astype(precision),
            shrinkage=(self.penalty / np.maximum(edges.degrees(), 1)).astype(precision),
            rank=self.rank,
        )
        has_zero_optimum = self.ratings is None and self.noise == 0 and self.penalty == 0
        return Instance(
            costs=costs,
            hypergraph=edges,
            edges=edges.edges,
            vertices=vertices,
            start=factors.astype(precision).ravel(),
            errors=lambda x: {
                name: self._rmse(part, x)
                for name, part in (("train error", train), ("test error", test))
                if len(part.values)
            },
            optimum=0.0 if has_zero_optimum else None,
            # The curvature grows with the size of the entries, which is about 1 if synthetic.
            step=None if self.ratings is None else self.step / max(1.0, math.sqrt(mean_square)),
        )

    def _draw(self, rng: np.random.Generator) -> Ratings:
        """Sample noisy entries of a random low-rank matrix."""
        flat_indices = rng.choice(self.rows * self.columns, self.entries, replace=False)
        row, column = np.divmod(np.sort(flat_indices), self.columns)
        left = rng.standard_normal((self.rows, self.rank)) / self.rank**0.25
        right = rng.standard_normal((self.columns, self.rank)) / self.rank**0.25
        values = (left[row] * right[column]).sum(1)
        values += self.noise * rng.standard_normal(self.entries)
        return Ratings(row=row, column=column, values=values, rows=self.rows, columns=self.columns)

    def _rmse(self, part: Ratings, x: NDArray[Any]) -> float:
        """Return the root mean square error on the ratings in `part`."""
        factors = x.reshape(-1, self.rank)
        predicted = (factors[part.row] * factors[part.rows + part.column]).sum(1)
        return float(np.sqrt(np.mean((predicted - part.values) ** 2)))
