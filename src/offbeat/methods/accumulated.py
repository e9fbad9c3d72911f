"""Asynchronous SGD with gradients accumulated on the servers, the workers, or both."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from torch import Tensor

from ..core.node import Node
from .gathering import GatheringSGD
from .staleness import ConstantWeight, StalenessRule


@dataclass
class Accrued:
    """A worker's gradients since its last push."""

    total: Tensor | None = None
    """Their sum (d,)."""
    count: int = 0


@dataclass(frozen=True, kw_only=True)
class AccumulatedAsyncSGD(GatheringSGD):
    """Asynchronous SGD that accumulates L gradients per push and N pushes per server step.

        Worker i, over L minibatches: G_i = (1 / L) sum_l g_{i,l}(x_{k-tau_i})
        Server, over N pushes: x_{k+1} = x_k - (lr / N) sum_i w(tau_i) G_i

    Workers do not wait for each other: the server replies to each push immediately with the current
    parameters. Staleness is measured in server steps and decreases as N grows. N = L = 1 recovers
    asynchronous SGD.

    Args:
        global_accumulation: N, the number of pushes per server step.
        local_accumulation: L, the number of gradients per push.
        reduction: Whether a step uses the "mean" or the "sum" of its N L gradients.
        rule: w, the learning rate multiplier as a function of staleness.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Aji and Heafield, "Making Asynchronous Stochastic Gradient Descent Work for
    Transformers", 2019.
    Differences: the paper sums gradients. The default here is the mean, so that one learning rate
    works for every N and L. The staleness rule is not in the paper.
    """

    global_accumulation: int = 4
    local_accumulation: int = 1
    reduction: Literal["mean", "sum"] = "mean"
    rule: StalenessRule = field(default_factory=ConstantWeight)

    serial: ClassVar[dict[str, Any] | None] = {
        "global_accumulation": 1,
        "local_accumulation": 1,
        "servers": 1,
    }
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        for name in ("global_accumulation", "local_accumulation"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} is {getattr(self, name)}; it must be at least 1")

    # `GatheringSGD.serve` calls the next four to get N, w, L and the direction of a step.

    def gathers(self, workers: int) -> int:
        return self.global_accumulation

    def rule_of(self) -> StalenessRule:
        return self.rule

    @property
    def gradients_of_push(self) -> int:
        return self.local_accumulation

    def reduced(self, mean: Tensor, count: int) -> Tensor:
        return mean if self.reduction == "mean" or count == 1 else mean * count

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        accrued = node.state(Accrued)
        vector = gradient.vector
        accrued.total = vector.clone() if accrued.total is None else accrued.total + vector
        accrued.count += 1
        if accrued.count < self.local_accumulation:
            return
        mean = accrued.total / accrued.count
        accrued.total, accrued.count = None, 0
        await self.exchange(node, mean, gradient.versions)
