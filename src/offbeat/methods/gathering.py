"""Base class for servers that aggregate gradients weighted by staleness."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ..core.node import Node
from .async_sgd import AsyncSGD, Pull, Push
from .staleness import StalenessRule


@dataclass
class Gathered:
    """The weighted gradients that a server has collected for its next step."""

    total: Tensor | None = None
    """sum_i w_i g_i (d,)."""
    weight: float = 0.0
    """sum_i w_i."""
    pushes: int = 0
    taken_at: list[int] = field(default_factory=list[int])
    """The version of each gradient. One push may contain several gradients."""

    def add(self, gradient: Tensor, weight: float, taken_at: list[int]) -> None:
        if self.total is None:
            self.total = gradient * weight
        else:
            self.total.add_(gradient, alpha=weight)
        self.weight += weight
        self.pushes += 1
        self.taken_at += taken_at

    def take(self) -> tuple[Tensor, float, list[int]]:
        """Return sum_i w_i g_i / sum_i w_i (d,), the mean weight and the versions, and reset.

        The product of the first two is the mean of the weighted gradients.
        """
        assert self.total is not None
        mean, mean_weight = torch.div(self.total, self.weight), self.weight / self.pushes
        taken_at = self.taken_at
        self.total, self.weight, self.pushes, self.taken_at = None, 0.0, 0, []
        return mean, mean_weight, taken_at


@dataclass(frozen=True, kw_only=True)
class GatheringSGD(AsyncSGD):
    """Asynchronous SGD whose steps are x <- x - lr * (1/c) sum_i w(tau_i) g_i over c gradients.

    tau_i is a gradient's staleness. Subclasses define the weight w in `rule_of`, and c in
    `gathers`. The server replies to each push immediately with the current parameters, whether the
    gradient was applied, buffered or dropped (w = 0). A dropped gradient counts toward the sample
    budget but not toward c. For scale-invariant optimizers such as Adam, the mean of w scales the
    learning rate.
    """

    @abstractmethod
    def gathers(self, workers: int) -> int:
        """Return c, the number of pushes per step."""

    @abstractmethod
    def rule_of(self) -> StalenessRule:
        """Return the staleness rule w."""

    @property
    def gradients_of_push(self) -> int:
        """The number of gradients averaged in one push."""
        return 1

    def staleness_bound(self, workers: int) -> int | None:
        return self.rule_of().bound

    def validate(self, workers: int) -> None:
        super().validate(workers)
        self.rule_of().validate()

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(Push)
        gathered, workers = node.state(Gathered), len(node.workers)
        weight = self.rule_of().weight(node.version - push.taken_at, workers)
        if weight == 0:
            node.drop(self.gradients_of_push)
        else:
            gathered.add(push.gradient, weight, [push.taken_at] * self.gradients_of_push)
        if is_complete := gathered.pushes == self.gathers(workers):
            gradient, weight, taken_at = gathered.take()
            if weight != 1.0 and node.optimizer.step_scales_with_gradient:
                # With SGD, scale the gradient instead of the learning rate. Otherwise the momentum
                # would keep a stale gradient at full weight.
                gradient, weight = gradient.mul_(weight), 1.0
            node.apply(self.reduced(gradient, len(taken_at)), taken_at, lr_scale=weight)
        self._reply(node, worker, has_stepped=is_complete)

    def _reply(self, node: Node, worker: int, *, has_stepped: bool) -> None:
        node.send(worker, Pull(node.parameters, node.version))

    def reduced(self, mean: Tensor, count: int) -> Tensor:
        """Return the gradient (d,) to apply, given the mean of `count` gradients."""
        return mean
