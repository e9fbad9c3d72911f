"""NoLoCo."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..core.costs import charge
from ..core.messages import message
from ..core.method import Method
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..topology import RandomMatching, Topology, neighbors
from .diloco import check_outer_settings


@message
class Progress:
    slow: Tensor  # (d,): phi, the sender's parameters before its local steps
    change: Tensor  # (d,): x - phi, the change made by those steps


def paired_outer_step(
    slow: Tensor,
    momentum: Tensor,
    mean_slow: Tensor,
    mean_change: Tensor,
    outer_lr: float,
    outer_momentum: float,
) -> tuple[Tensor, Tensor]:
    """Take the outer step, and return the new (phi, delta), each (d,).

    delta <- mu delta + eta mean(Delta) + eta (mean(phi) - phi);  phi <- phi + delta
    """
    momentum = outer_momentum * momentum + outer_lr * (mean_change + mean_slow - slow)
    return slow + momentum, momentum


@dataclass
class SlowWeights:
    slow: Tensor | None = None
    """phi (d,), this worker's parameters before its local steps."""
    momentum: Tensor | None = None
    """The outer momentum delta (d,)."""


@dataclass(frozen=True, kw_only=True)
class NoLoCo(Method):
    """NoLoCo: H local steps, then an outer momentum step with one random partner.

        After H local steps from phi_i: Delta_i = x_i - phi_i
        Means over the pair: delta_i <- mu delta_i + eta (mean_j Delta_j + mean_j phi_j - phi_i)
        Outer step: phi_i <- phi_i + delta_i;  x_i <- phi_i

    This is DiLoCo without a collective. Each worker has its own phi, which the update pulls
    toward its partner's. A worker without a partner uses its own values as the means.

    Args:
        topology: Matching that assigns each worker at most one partner per outer step.
        local_steps: H, the number of local steps per outer step.
        outer_lr: eta, the outer learning rate.
        outer_momentum: mu in [0, 1), the outer momentum factor.

    Roles: worker. Messages: Progress.
    Reference: Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for
    Large Models", 2025.
    Differences: follows the update rule in the authors' code, where both terms share eta, with
    different hyperparameters. Supports only pairs and does not implement random pipeline routing.
    """

    topology: Topology = field(default_factory=RandomMatching)
    local_steps: int = 8
    outer_lr: float = 0.7
    outer_momentum: float = 0.5

    family: ClassVar[str] = "local updates"
    messages: ClassVar[tuple[type, ...]] = (Progress,)
    synchronous: ClassVar[bool] = True
    survives_loss: ClassVar[bool] = True
    outer_steps: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"local_steps": 1_000_000}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        for outer_round in self.topology.typical_rounds(workers):
            for rank in range(workers):
                partners = self.topology.out_neighbors(rank, workers, outer_round)
                reverse = [self.topology.out_neighbors(p, workers, outer_round) for p in partners]
                is_mutual = all(chosen == (rank,) for chosen in reverse)
                if len(partners) > 1 or not is_mutual:
                    raise ValueError(
                        f"NoLoCo needs a matching, but {type(self.topology).__name__} gives "
                        f"worker {rank} of {workers} the partners {partners} at round "
                        f"{outer_round}; use RandomMatching or BipartiteMatching"
                    )
        if self.local_steps < 1:
            raise ValueError(f"local_steps is {self.local_steps}; it must be at least 1")
        check_outer_settings(self.outer_lr, self.outer_momentum)

    async def step(self, node: Node) -> None:
        state = node.state(SlowWeights)
        if state.slow is None or state.momentum is None:
            state.slow = node.parameters.clone()
            state.momentum = torch.zeros_like(state.slow)
        gradient = await node.gradient()
        node.apply(gradient)
        if (node.round + 1) % self.local_steps != 0:
            return
        mean_slow, mean_change = state.slow, node.parameters - state.slow
        outer_round = node.round // self.local_steps
        peers = neighbors(self.topology, len(node.workers), node.rank, outer_round, node.is_live)
        for partner in peers.out:  # There is at most one.
            node.send(partner, Progress(mean_slow, mean_change))
            try:
                _, theirs = await node.recv(Progress, source=partner)
            except PeerLost:
                continue  # Take the outer step without a partner.
            mean_slow = (mean_slow + theirs.slow) / 2
            mean_change = (mean_change + theirs.change) / 2
        state.slow, state.momentum = paired_outer_step(
            state.slow, state.momentum, mean_slow, mean_change, self.outer_lr, self.outer_momentum
        )
        charge(node, "optimizer")  # Count the outer step in simulated time.
        node.load(state.slow)
