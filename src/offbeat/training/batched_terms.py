"""An `Objective`'s noise and a problem's penalty, as the `vmap` backend and replicas need them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.func import functional_call

from ..problems.supervised import Penalty
from .determinism import fork_generators, seed_generators
from .gradient_backends import PendingGradient


def noise_of(jobs: Sequence[PendingGradient], draw: Callable[[], Tensor]) -> list[Tensor]:
    """Return the noise that the serial backend would draw, and set each `generator_state`."""
    noise, device = list[Tensor](), jobs[0].snapshot.device
    with fork_generators(device):
        for job in jobs:
            seed_generators(job.seed, device)
            noise.append(draw())
            job.generator_state = torch.get_rng_state() if device.type == "cpu" else None
    return noise


def advance_generator(job: PendingGradient, draw_noise: Callable[[], Tensor] | None) -> None:
    """Leave the global generator as a serial run would, in case the optimizer samples."""
    if job.generator_state is not None:
        torch.set_rng_state(job.generator_state)
        return
    seed_generators(job.seed, job.snapshot.device)
    if draw_noise is not None:  # Checkpoints do not store that state.
        draw_noise()


class FunctionalPenalty(nn.Module):
    """Computes a model's penalty at other parameters. `functional_call` needs a module for that."""

    def __init__(self, model: nn.Module, penalty: Penalty) -> None:
        super().__init__()
        self.model, self.penalty = model, penalty

    def forward(self) -> Tensor:
        return self.penalty(self.model)

    def at(self, parameters: Mapping[str, Tensor]) -> Tensor:
        return functional_call(self, {f"model.{name}": p for name, p in parameters.items()})
