"""A small dense network, which violates the sparsity assumption of Hogwild!."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..problems.digits import read_digits
from ..util.arguments import require_at_least
from ..util.numeric import convert_numbers
from .kernels.kinds import PerceptronCosts
from .problem import Instance, SparseProblem

TESTED = 0.2
"""The fraction of the samples used as the test set."""


@dataclass(frozen=True, kw_only=True)
class Perceptron(SparseProblem):
    """A network with one hidden layer of ReLUs on scikit-learn's digits: 8 by 8 pixels, 10 classes.

    f(x) = the mean cross-entropy. Every sample touches every parameter: Omega = d, Delta = rho = 1.

    Args:
        hidden: number of hidden units.
        seed: seed for the initial parameters and the 20% test split.

    Raises:
        ValueError: if a field is out of range.
    """

    hidden: int = 16
    seed: int = 0

    step: ClassVar[float] = 0.05

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_at_least(1, hidden=self.hidden)

    def build(self, precision: DTypeLike) -> Instance:
        pixels, labels = read_digits()
        rng = np.random.default_rng(self.seed)
        order = rng.permutation(len(labels))
        test_size = round(TESTED * len(order))
        inputs = pixels / 16  # Intensities range from 0 to 16.
        test, train = order[:test_size], order[test_size:]
        return perceptron_instance(
            inputs[train],
            labels[train],
            hidden=self.hidden,
            rng=rng,
            test=(inputs[test], labels[test]),
            precision=precision,
        )


def perceptron_instance(
    inputs: NDArray[np.float64],
    labels: NDArray[np.int64],
    *,
    hidden: int,
    rng: np.random.Generator,
    test: tuple[NDArray[np.float64], NDArray[np.int64]] | None = None,
    precision: DTypeLike = np.float32,
) -> Instance:
    """Build a perceptron problem from inputs (N, features) and zero-based class labels (N,)."""
    features, classes = inputs.shape[1], int(labels.max()) + 1
    first = rng.uniform(-1, 1, (hidden, features)) / np.sqrt(features)
    second = rng.uniform(-1, 1, (classes, hidden)) / np.sqrt(hidden)
    start = np.concatenate([first.ravel(), np.zeros(hidden), second.ravel(), np.zeros(classes)])
    costs = PerceptronCosts(
        inputs=np.ascontiguousarray(inputs, precision),
        labels=labels,
        vertices=np.arange(len(start), dtype=np.int32),
        hidden=hidden,
        classes=classes,
    )
    parts = {"train error": (inputs, labels)} | ({} if test is None else {"test error": test})

    def error_rate(x: NDArray[Any], images: NDArray[Any], targets: NDArray[np.int64]) -> float:
        # x holds the first layer's weights and biases, then the second layer's.
        split = hidden * features
        preactivations = images @ x[:split].reshape(hidden, features).T + x[split : split + hidden]
        second_layer = x[split + hidden :]
        weights = second_layer[: classes * hidden].reshape(classes, hidden)
        scores = np.maximum(preactivations, 0) @ weights.T + second_layer[classes * hidden :]
        return float(np.mean(scores.argmax(1) != targets))

    return Instance(
        costs=costs,
        hypergraph=None,
        edges=len(labels),
        vertices=len(start),
        start=start.astype(precision),
        errors=lambda x: {name: error_rate(x, *part) for name, part in parts.items()},
    )
