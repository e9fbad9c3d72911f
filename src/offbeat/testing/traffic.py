"""Measurement of a method's communication volume."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from ..core.method import Method
from ..problems import LeastSquares
from . import simulated, small_experiment

BEGINNING = 64
"""Rounds that do not count: a method may communicate otherwise while it begins."""
ROUNDS = 32
"""Rounds that do; a multiple of the periods at which methods commonly communicate."""
END = 4
"""Rounds after these: nor does it count how a method ends."""
LAYERS = 4


@dataclass(frozen=True, kw_only=True)
class _Matrices(LeastSquares):
    """Least squares whose parameters are matrices, for there are methods that compress these only.

    Args:
        side: of each of the `LAYERS` square matrices, that together are the parameters.
    """

    side: int
    batch_size: int = 4
    double: bool = False

    def model(self) -> nn.Module:
        return _Linear(self.side)


class _Linear(nn.Module):
    """Inputs (N, d) times all parameters (d,): outputs (N,)."""

    def __init__(self, side: int) -> None:
        super().__init__()
        self.layers = nn.ParameterList(torch.zeros(side, side) for _ in range(LAYERS))

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ torch.cat([layer.reshape(-1) for layer in self.layers])


def models_sent(method: Method, workers: int, *, side: int = 32) -> float:
    """Return the total bytes sent per gradient, as a multiple of the model size.

    Measured over rounds 65 to 96 of a simulation with identical workers. The model consists of
    `LAYERS` matrices of shape (side, side).
    """
    dimension = LAYERS * side**2
    problem = _Matrices(side=side, dimension=dimension, samples=16 * workers)
    run = simulated(
        small_experiment(
            method,
            workers=workers,
            steps=BEGINNING + ROUNDS + END,
            problem=problem,
            evaluate_every=ROUNDS * workers * problem.batch_size,
            evaluator="auto",
        )
    )
    before, after = run.metrics[BEGINNING // ROUNDS :][:2]
    gradients = (after.samples - before.samples) / problem.batch_size
    return (after.bytes - before.bytes) / (gradients * 4 * dimension)
