"""Sparse linear models: SVM, logistic regression, least squares.

Each sample is an edge of the hypergraph, and its nonzero features are that edge's vertices.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..problems.libsvm import DATASETS, Name, files_of
from ..problems.svmlight import SparseRows, read_svmlight_files
from ..textio.text import DataError
from ..util.arguments import check_choices, require_at_least
from ..util.numeric import convert_numbers
from .hypergraph import Hypergraph, circulant, pattern_for, random_edges, sum_by_edge
from .kernels.kinds import HINGE, LOGISTIC, SQUARED, LinearCosts
from .problem import Instance, SparseProblem

TEST_FRACTION = 0.2
"""The size of the synthetic test set, as a fraction of the training set."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Samples:
    """Sparse samples, one per edge, with their feature `values` (entries,) and `labels` (N,)."""

    hypergraph: Hypergraph
    values: NDArray[np.float64]
    labels: NDArray[np.float64]

    def scores(self, x: NDArray[Any]) -> NDArray[Any]:
        """Return each sample's dot product with `x`, shape (N,)."""
        return sum_by_edge(self.hypergraph, self.values * x[self.hypergraph.vertices])


@dataclass(frozen=True, kw_only=True)
class LinearProblem(SparseProblem):
    """A sparse linear model on synthetic data or LIBSVM files.

    f(x) = 1/N sum over samples a of [loss(x . z_a; y_a) + l2 sum over u in e_a of x_u^2 / d_u],
    where e_a are the nonzero features of sample a and d_u is the number of samples with feature u.
    Each sample's penalty involves only its own features, and the penalties sum to l2 |x|^2.

    Synthetic samples have unit norm and are labeled by a hidden linear model plus noise. Without
    noise and penalty, that model attains the optimal objective, 0.

    Args:
        rows: number of synthetic samples, N.
        features: number of features.
        nonzeros: mean number of nonzero features per sample; exact if `rho` is set.
        skew: feature k is sampled with probability proportional to 1 / k^skew; 0 is uniform.
        rho: fraction of samples that each sample overlaps, matched as closely as possible. All
            features are then equally frequent, with Delta = nonzeros / features.
        noise: standard deviation of the score noise, relative to that of the scores.
        l2: L2 regularization coefficient.
        seed: seed for synthetic data and for shuffling the samples of a file.
        name: name of a LIBSVM dataset to use instead of synthetic data.
        data_dir: directory of the named dataset; `offbeat problems` shows the default locations.
        train: training file with two classes, to use instead of synthetic data.
        test: test file; requires `train`.

    Raises:
        ValueError: if a field is out of range or conflicts with another.
    """

    rows: int = 20_000
    features: int = 47_236
    nonzeros: int = 75
    skew: float = 0.0
    rho: float | None = None
    noise: float = 0.5
    l2: float = 1.0
    seed: int = 0
    name: Name | None = None
    data_dir: str | None = None
    train: str | None = None
    test: str | None = None

    loss: ClassVar[int]
    classes: ClassVar[bool] = True
    """Whether synthetic labels are the classes -1 and 1, instead of real-valued scores."""

    def __post_init__(self) -> None:
        convert_numbers(self)
        check_choices(self)
        require_at_least(1, rows=self.rows, features=self.features, nonzeros=self.nonzeros)
        require_at_least(0, skew=self.skew, noise=self.noise, l2=self.l2)
        if self.nonzeros > self.features:
            raise ValueError(
                f"nonzeros is {self.nonzeros:,}, which is more than the {self.features:,} features"
            )
        if self.rho is not None and not 0 < self.rho <= 1:
            raise ValueError(f"rho is {self.rho:g}; it must be above 0 and at most 1")
        if self.rho is not None and (self.skew or self.rows % self.features):
            wrong = "skew" if self.skew else f"{self.rows:,} rows"
            raise ValueError(
                f"cannot use {wrong} with rho: it requires no skew and a number of rows that is a "
                f"multiple of the {self.features:,} features"
            )
        if self.name is not None and self.train is not None:
            raise ValueError(f"name {self.name} and train {self.train} are mutually exclusive")
        if self.test is not None and self.train is None:
            raise ValueError(f"test {self.test} requires a train file")
        if self.data_dir is not None and self.name is None:
            raise ValueError(f"data_dir {self.data_dir} requires a dataset name")

    def build(self, precision: DTypeLike) -> Instance:
        train, test, optimum = self._samples()
        return linear_instance(
            train, loss=self.loss, l2=self.l2, test=test, optimum=optimum, precision=precision
        )

    def _samples(self) -> tuple[Samples, Samples | None, float | None]:
        """Return the training set, the test set if any, and the optimal objective if known."""
        if self.name is not None:
            paths = files_of(self.name, self.data_dir)
            return *self._read(paths, DATASETS[self.name].features), None
        if self.train is not None:
            files = [Path(path).expanduser() for path in (self.train, self.test) if path]
            return *self._read(files, None), None
        train, test = self._draw()
        has_zero_optimum = self.noise == 0 and self.l2 == 0
        return train, test, 0.0 if has_zero_optimum else None

    def _read(self, paths: list[Path], features: int | None) -> tuple[Samples, Samples | None]:
        """Read the training file, and the test file if `paths` has a second one."""
        parts = read_svmlight_files(paths, features, binary=True)
        if not parts[0].matrix.nnz:
            raise DataError(f"{paths[0]} has only labels; expected lines such as `-1 3:0.5 17:1`")
        feature_count = max(part.features for part in parts)
        rng = np.random.default_rng(self.seed)
        samples = [_shuffle_into_samples(part, feature_count, rng) for part in parts]
        return samples[0], samples[1] if len(samples) > 1 else None

    def _draw(self) -> tuple[Samples, Samples]:
        """Generate the synthetic training and test sets."""
        rng = np.random.default_rng(self.seed)
        test_rows = max(1, round(self.rows * TEST_FRACTION))
        if self.rho is not None:
            pattern = pattern_for(self.nonzeros, self.features, self.rho)
            edges = circulant(self.rows, self.features, pattern)
            test_edges = circulant(test_rows, self.features, pattern)
        else:
            edges = self._random_features(self.rows, rng)
            test_edges = self._random_features(test_rows, rng)
        true_weights = rng.standard_normal(self.features)
        train = self._draw_samples(edges, true_weights, rng)
        return train, self._draw_samples(test_edges, true_weights, rng)

    def _random_features(self, rows: int, rng: np.random.Generator) -> Hypergraph:
        sizes = np.clip(rng.poisson(self.nonzeros, rows), 1, self.features)
        return random_edges(sizes, self.features, self.skew, rng)

    def _draw_samples(
        self, edges: Hypergraph, true_weights: NDArray[np.float64], rng: np.random.Generator
    ) -> Samples:
        """Draw feature values of unit norm for each sample, and label it with a noisy score."""
        values = rng.standard_exponential(len(edges.vertices))
        lengths = np.sqrt(sum_by_edge(edges, values**2))
        values /= np.repeat(lengths, np.diff(edges.offsets))
        samples = Samples(hypergraph=edges, values=values, labels=np.empty(0))
        scores = samples.scores(true_weights)
        scores += self.noise * scores.std() * rng.standard_normal(len(scores))
        labels = np.where(scores > 0, 1.0, -1.0) if self.classes else scores
        return Samples(hypergraph=edges, values=values, labels=labels)


@dataclass(frozen=True, kw_only=True)
class SparseSVM(LinearProblem):
    """A linear support vector machine: the loss of a sample is max(0, 1 - y x . z).

    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, section 2.
    """

    loss: ClassVar[int] = HINGE
    step: ClassVar[float] = 0.3


@dataclass(frozen=True, kw_only=True)
class SparseLogistic(LinearProblem):
    """Logistic regression: the loss of a sample is log(1 + exp(-y x . z)).

    Differences: uses the penalty of the paper's support vector machine.
    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, section 2.
    """

    loss: ClassVar[int] = LOGISTIC
    step: ClassVar[float] = 1.0


@dataclass(frozen=True, kw_only=True)
class SparseLeastSquares(LinearProblem):
    """Least squares: the loss of a sample is (x . z - y)^2 / 2, where y is the hidden score."""

    loss: ClassVar[int] = SQUARED
    step: ClassVar[float] = 0.5
    classes: ClassVar[bool] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.name is not None or self.train is not None:
            raise ValueError(
                f"{self.name or self.train} is a binary classification dataset: use SparseSVM or "
                "SparseLogistic"
            )


def linear_instance(
    train: Samples,
    *,
    loss: Literal[0, 1, 2] | int,
    l2: float = 0.0,
    test: Samples | None = None,
    optimum: float | None = None,
    precision: DTypeLike = np.float32,
) -> Instance:
    """Build a linear problem from samples. Labels must be -1 or 1 unless the loss is SQUARED."""
    edges = train.hypergraph
    degrees = edges.degrees()
    shrinkage = 2 * l2 / degrees[edges.vertices]
    costs = LinearCosts(
        offsets=edges.offsets,
        vertices=edges.vertices,
        values=train.values.astype(precision),
        shrinkage=shrinkage.astype(precision),
        labels=train.labels.astype(precision),
        loss=loss,
        penalized=l2 > 0,
    )
    parts = {"train error": train} | ({} if test is None else {"test error": test})
    return Instance(
        costs=costs,
        hypergraph=edges,
        edges=edges.edges,
        vertices=edges.count,
        start=np.zeros(edges.count, precision),
        errors=lambda x: {name: _error(samples, x, loss) for name, samples in parts.items()},
        optimum=optimum,
    )


def _error(samples: Samples, x: NDArray[Any], loss: int) -> float:
    """Return the error rate of x on the samples, or its RMSE for the squared loss."""
    scores = samples.scores(x)
    if loss == SQUARED:
        return float(np.sqrt(np.mean((scores - samples.labels) ** 2)))
    return float(np.mean((scores > 0) != (samples.labels > 0)))


def _shuffle_into_samples(rows: SparseRows, features: int, rng: np.random.Generator) -> Samples:
    # Shuffle, because files are often sorted by class and training takes samples in blocks.
    order = rng.permutation(rows.matrix.shape[0])
    matrix = rows.matrix[order]
    edges = Hypergraph(
        offsets=matrix.indptr.astype(np.int64),
        vertices=matrix.indices.astype(np.int32),
        count=features,
    )
    return Samples(
        hypergraph=edges, values=matrix.data, labels=2.0 * np.asarray(rows.classes)[order] - 1
    )
