"""Small experiments for testing methods."""

from __future__ import annotations

import functools
import hashlib
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..cluster import Cluster
from ..core.method import Method
from ..experiments.description import learning_rate
from ..experiments.experiment import Budget, Experiment
from ..problems import LeastSquares
from ..runs.run import Run
from ..simulator.simulation import Simulation
from ..util.errors import Failure, failure_of

_ZERO_RATE = (
    "this check begins with a learning rate of zero, as a warm-up does, so if the method divides "
    "by the rate, skip that while it is zero"
)


@dataclass(frozen=True, kw_only=True)
class Quadratic(LeastSquares):
    """Noise-free least squares with the parameters split across several tensors.

    Args:
        tensors: Number of tensors, with `dimension` elements in total.
    """

    dimension: int = 8
    samples: int = 64
    condition: float = 4.0
    batch_size: int = 4
    double: bool = True
    tensors: int = 4

    def model(self) -> nn.Module:
        return _LinearInParts(self.dimension, self.tensors, self.double)


class _LinearInParts(nn.Module):
    """Computes outputs (N,) as inputs (N, d) times the concatenated parameters (d,)."""

    def __init__(self, dimension: int, tensors: int, double: bool) -> None:
        super().__init__()
        start = torch.zeros(dimension, dtype=torch.float64 if double else torch.float32)
        for k, part in enumerate(start.tensor_split(tensors)):
            self.register_parameter(f"part{k}", nn.Parameter(part))

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ torch.cat([*self.parameters()])


def small_experiment(
    method: Method,
    *,
    workers: int = 4,
    steps: int = 50,
    lr: float = 0.05,
    momentum: float = 0.0,
    **settings: Any,
) -> Experiment:
    """Return a `Quadratic` experiment with `steps` gradients per worker and `settings` applied."""
    problem = settings.setdefault("problem", Quadratic())
    defaults: dict[str, Any] = {
        "cluster": Cluster(workers=workers),
        "optimizer": functools.partial(torch.optim.SGD, lr=lr, momentum=momentum),
        "budget": Budget(samples=steps * workers * problem.batch_size),
        "evaluator": "serial",
    }
    return Experiment(method=method, **(defaults | settings))


def simulated(experiment: Experiment) -> Run:
    """Simulate an experiment, assert that it succeeds and return the run."""
    simulation = Simulation(experiment)
    has_zero_rate = learning_rate(experiment) * simulation.setup.schedule.factor(0) == 0
    run = simulation.run()
    if run.error and has_zero_rate:
        is_diverged = failure_of(run.error) is Failure.DIVERGED  # It advises a lower rate.
        cause = run.error.partition("; ")[0] if is_diverged else run.error
        raise AssertionError(f"{cause}; {_ZERO_RATE}")
    assert run.error is None, run.error
    return run


def fingerprint(run: Run) -> str:
    """Return the SHA-256 digest of a run's trace and final model."""
    digest = hashlib.sha256(run.trace.hash().encode())
    digest.update(run.vector.contiguous().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()
