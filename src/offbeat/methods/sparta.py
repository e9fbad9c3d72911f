"""SPARTA: sparse parameter averaging."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from ..compression.compressor import require_fraction
from ..core.costs import timed_model
from ..core.method import Method
from ..core.node import Node, stable_hash


@dataclass(frozen=True, kw_only=True)
class SPARTA(Method):
    """SPARTA: after each local step, workers average a random subset of their parameters.

        Each step, with a new subset S: x_i <- x_i - lr * g_i(x_i);  x_i[S] <- mean_j x_j[S]

    Each parameter is selected with probability p, using the same mask on all workers. Optimizer
    state stays local.

    Args:
        fraction: p, the expected fraction of the parameters that is averaged per step.

    Roles: worker. Messages: all-reduce.
    Reference: Beton et al., "Improving the Efficiency of Distributed Training using Sparse
    Parameter Averaging", 2025.
    Differences: workers derive the mask from the seed and the step, so only values are sent.
    """

    fraction: float = 0.005

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_fraction(self.fraction)

    @property
    def needs_whole_vector(self) -> bool:
        return True

    def selected(self, node: Node) -> Tensor:
        """Return the sorted indices (k,) of this round's mask, which may be empty."""
        generator, size = _generator(node), node.layout.size
        count = generator.binomial(size, self.fraction)
        return torch.from_numpy(np.sort(generator.choice(size, count, replace=False)))

    async def step(self, node: Node) -> None:
        node.apply(await node.gradient())
        indices = self.selected(node).to(node.parameters.device)
        values = node.parameters[indices]
        if model := timed_model(node):
            # The simulator times the messages of a larger model, so draw that model's mask size.
            timed_count = int(_generator(node).binomial(model.layout.size, self.fraction))
            if timed_count and not len(values):
                values = node.parameters.new_zeros(1)  # A placeholder, so that there is a message.
            model.declare(values, timed_count * model.itemsize)
        if len(values):
            mean = await node.all_reduce(values)
            node.load(mean[: len(indices)], part=indices)  # The slice drops any placeholder.


def _generator(node: Node) -> np.random.Generator:
    """Return a generator that is the same on all workers, and different in each round."""
    return np.random.default_rng([stable_hash((node.seed, "SPARTA")), node.round])
