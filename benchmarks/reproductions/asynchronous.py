"""Asynchronous against minibatch SGD on least squares: Mishchenko et al., NeurIPS 2022."""

from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

import offbeat
from offbeat.cluster import Exponential
from offbeat.methods import AllReduceSGD, AsyncSGD, DelayAdaptiveSGD
from offbeat.problems import Data, Problem, Split
from offbeat.problems.least_squares import LinearModel
from offbeat.problems.partition import Partition

from .tables import Row

ROWS, D, WORKERS, GRADIENTS = 10_000, 400, 40, 32_000
METHODS = {"minibatch": AllReduceSGD, "asynchronous": AsyncSGD, "delay-adaptive": DelayAdaptiveSGD}


@cache
def system() -> tuple[Tensor, Tensor]:
    """Return the source's A (ROWS, D) and b (ROWS,)."""
    rng = np.random.default_rng(42)
    for _ in range(5):  # The source first draws five seeds.
        rng.choice(424242, size=1, replace=False)
    A = rng.uniform(size=(ROWS, D)) / D**0.5
    b = A @ rng.normal(size=D) + 1e-5 * rng.normal(size=ROWS)
    return torch.from_numpy(A), torch.from_numpy(b)


@dataclass(frozen=True, kw_only=True)
class UniformLeastSquares(Problem):
    batch_size: int = 256

    def model(self) -> nn.Module:
        return LinearModel(D, torch.float64)

    def data(self) -> Data:
        split = Split(*system())
        return Data(split, split, split)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets).square().mean() / 2


@dataclass(frozen=True, kw_only=True)
class Everything(Partition):
    """Every worker samples from all the data."""

    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        return [torch.arange(len(targets))] * workers


def run(row: Row, folder: Path) -> dict[str, object]:
    problem, (A, b) = UniformLeastSquares(), system()
    minimum = float(problem.loss(A @ torch.linalg.lstsq(A, b[:, None]).solution[:, 0], b))
    result = offbeat.simulate(
        METHODS[row["method"]](),
        problem,
        cluster=offbeat.Cluster(workers=WORKERS, compute=Exponential()),
        optimizer=partial(torch.optim.SGD, lr=float(row["lr"])),
        budget=offbeat.Budget(samples=GRADIENTS * problem.batch_size, counts="begun"),
        partition=Everything(),
    )
    if result.error:
        raise RuntimeError(result.error)
    return {"ours": f"{result.metrics[-1].loss - minimum:.2e}"}
