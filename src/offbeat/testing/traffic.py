"""Measure a method's communication volume, which `offbeat methods` prints."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from ..core.method import Method
from ..problems import LeastSquares
from . import simulated, small_experiment

WARMUP_ROUNDS = 64
"""Initial rounds that are not measured, since a method may communicate differently at first."""
MEASURED_ROUNDS = 32
"""Measured rounds: a multiple of the common communication periods."""
FINAL_ROUNDS = 4
"""Final rounds that are not measured, since a method may communicate differently at the end."""
LAYERS = 4


@dataclass(frozen=True, kw_only=True)
class _Matrices(LeastSquares):
    """Least squares whose parameters are matrices, since some methods compress only matrices.

    Args:
        side: The size of each of the `LAYERS` square matrices.
    """

    side: int
    batch_size: int = 4
    double: bool = False

    def model(self) -> nn.Module:
        return _Linear(self.side)


class _Linear(nn.Module):
    """Computes outputs (N,) as inputs (N, d) times the concatenated parameters (d,)."""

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
            steps=WARMUP_ROUNDS + MEASURED_ROUNDS + FINAL_ROUNDS,
            problem=problem,
            evaluate_every=MEASURED_ROUNDS * workers * problem.batch_size,
            evaluator="auto",
        )
    )
    # Metrics are recorded every `MEASURED_ROUNDS` rounds. Take the two rows after the warm-up.
    before, after = run.metrics[WARMUP_ROUNDS // MEASURED_ROUNDS :][:2]
    gradients = (after.samples - before.samples) / problem.batch_size
    return (after.bytes - before.bytes) / (gradients * 4 * dimension)  # 4 bytes per float32.
