"""Underdetermined regression, in which the optimizer decides which exact fit is found."""

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, Literal, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn

from offbeat.problems.least_squares import LinearModel
from offbeat.problems.problem import Data, Problem, Summary
from offbeat.problems.samples import Samples, Split
from offbeat.util.arguments import require_at_least

HELD_OUT_SAMPLES = 1000
"""The size of the validation split, and of the test split."""


@dataclass(frozen=True, kw_only=True)
class SparseRegression(Problem):
    """Noiseless regression on Gaussian inputs, with sparse true coefficients of unit L2 norm.

    With fewer samples than dimensions, many coefficient vectors w fit the training data. On the
    linear network, every method that only adds up gradients finds the one of minimum L2 norm. On
    the diagonal network, w = u^2 - v^2, the result depends on gradient noise and staleness.
    Both start at w = 0. The loss is half the mean squared error.

    The metrics `l1_norm`, `l2_norm`, `distance_to_minimum_norm` and `distance_to_truth` describe w.

    Args:
        network: how w is parameterized.
        dimension: number of coefficients.
        samples: number of training samples.
        nonzero: number of nonzero true coefficients.
        init_scale: initial value of u and v. Smaller values favor sparser solutions.
        batch_size: batch size per worker.
        seed: random seed for the inputs and the true coefficients.

    Raises:
        ValueError: if a field is out of range.
    """

    summary: ClassVar[Summary | None] = Summary(
        samples="1,040 + 1,000", inputs="100 features", classes="-", source="synthetic"
    )

    network: Literal["diagonal", "linear"] = "diagonal"
    dimension: int = 100
    samples: int = 40
    nonzero: int = 5
    init_scale: float = 0.1
    batch_size: int = 2
    seed: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        require_at_least(1, dimension=self.dimension, samples=self.samples, nonzero=self.nonzero)
        require_at_least(0, seed=self.seed)
        if self.network not in ("diagonal", "linear"):
            raise ValueError(f"network must be diagonal or linear, not {self.network!r:.200}")
        if self.nonzero > self.dimension:
            raise ValueError(
                f"nonzero must be at most dimension ({self.dimension}), not {self.nonzero}"
            )
        if not 0 < self.init_scale < math.inf:
            raise ValueError(f"init_scale must be positive and finite, not {self.init_scale}")

    def model(self) -> nn.Module:
        if self.network == "linear":
            return LinearModel(self.dimension, torch.float32)
        return DiagonalNetwork(self.dimension, self.init_scale)

    def data(self) -> Data:
        return _generate(self).data

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return 0.5 * (outputs - targets).square().mean()

    def model_metrics(self, model: nn.Module, samples: Samples) -> dict[str, float]:
        weight, instance = cast(Tensor, model.weight).cpu(), _generate(self)
        return {
            "l1_norm": weight.abs().sum().item(),
            "l2_norm": weight.square().sum().sqrt().item(),
            "distance_to_minimum_norm": weight.dist(instance.minimum_norm).item(),
            "distance_to_truth": weight.dist(instance.truth).item(),
        }


class DiagonalNetwork(nn.Module):
    """A linear map from inputs (N, d) to outputs (N,), with coefficients u^2 - v^2."""

    def __init__(self, dimension: int, init_scale: float) -> None:
        super().__init__()
        self.u = nn.Parameter(init_scale * torch.ones(dimension))
        self.v = nn.Parameter(init_scale * torch.ones(dimension))

    @property
    def weight(self) -> Tensor:
        """The coefficients (d,)."""
        return self.u.square() - self.v.square()

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ self.weight


class _Instance(NamedTuple):
    data: Data
    truth: Tensor
    minimum_norm: Tensor


@lru_cache(maxsize=16)
def _generate(problem: SparseRegression) -> _Instance:
    rng = np.random.Generator(np.random.PCG64(problem.seed))
    truth = np.zeros(problem.dimension)
    truth[: problem.nonzero] = rng.choice([-1, 1], problem.nonzero) / math.sqrt(problem.nonzero)
    sizes = problem.samples, HELD_OUT_SAMPLES, HELD_OUT_SAMPLES
    inputs = [rng.standard_normal((size, problem.dimension)) for size in sizes]
    minimum_norm = np.linalg.lstsq(inputs[0], inputs[0] @ truth, rcond=None)[0]
    train, validation, test = (
        Split(torch.tensor(x).float(), torch.tensor(x @ truth).float()) for x in inputs
    )
    data = Data(train, validation, test)
    return _Instance(data, torch.tensor(truth).float(), torch.tensor(minimum_norm).float())
