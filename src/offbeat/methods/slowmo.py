"""SlowMo: slow momentum over any inner method."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from ..core.costs import charge
from ..core.method import Holder, Method
from ..core.node import Node
from ..util.arguments import require_above_zero, require_momentum
from .elastic import ElasticMethod, min_workers_of, supports_min_workers
from .local_sgd import LocalSGD, agrees


def slow_momentum(
    start: Tensor, end: Tensor, momentum: Tensor, lr: float, alpha: float, beta: float
) -> tuple[Tensor, Tensor]:
    """Return the new (x, u) after u <- beta u + (x_0 - x_tau) / lr and x <- x_0 - alpha lr u.

    x_0 is `start`, x_tau is `end` and u is `momentum`. All are (d,). If lr is zero, u would be
    unbounded, so x is x_tau and u is unchanged.
    """
    if lr == 0:
        return end, momentum
    momentum = beta * momentum + (start - end) / lr
    return start - alpha * lr * momentum, momentum


@dataclass
class Slow:
    start: Tensor | None = None
    """x_{t,0} (d,), the parameters at the start of this outer iteration."""
    momentum: Tensor | None = None
    """The slow momentum u (d,)."""


@dataclass(frozen=True, kw_only=True)
class SlowMo(ElasticMethod):
    """SlowMo: tau steps of an inner method, exact averaging, and a step of slow momentum.

        After tau inner steps from x_0: x_tau = mean_i x_i;  u <- beta u + (x_0 - x_tau) / lr
        Then: x_0 <- x_0 - alpha * lr * u;  x_i <- x_0

    alpha = 1 and beta = 0 recovers the inner method with exact averaging. With Local SGD as the
    inner method, beta > 0 gives BMUF, and a single worker with beta = 0 gives Lookahead.

    Args:
        inner: Method for the inner steps. Must not use servers or take outer steps itself.
        period: tau, the number of inner steps per outer step. With `inner=SGD()`, it corresponds to
            the `local_steps` of `LocalSGD`.
        alpha: Slow learning rate.
        beta: Slow momentum factor.
        buffers: Whether to reset or keep the inner optimizer state at each outer step. The paper
            resets it for SGD and keeps it for Adam.

    Roles: same as the inner method. Messages: same as the inner method, plus all-reduce.
    Reference: Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD with Slow
    Momentum", ICLR 2020, algorithm 1.
    Differences: lr is the learning rate of the last inner step. If it is zero, the slow momentum
    step is skipped.
    """

    inner: Method = field(default_factory=lambda: LocalSGD(local_steps=8))
    period: int = 8
    alpha: float = 1.0
    beta: float = 0.5
    buffers: Literal["reset", "keep"] = "reset"

    family: ClassVar[str] = "local updates"
    supports_replicas: ClassVar[bool] = True
    outer_steps: ClassVar[bool] = True
    _wraps_inner: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {
        "period": 1_000_000,
        "inner": LocalSGD(local_steps=1),
    }

    def __post_init__(self) -> None:
        # Check that `inner` is a method, and take over its settings before `ElasticMethod` reads
        # them. The dataclass is frozen, so this needs `object.__setattr__`.
        Method.__post_init__(self)
        if self.min_workers is None:
            object.__setattr__(self, "min_workers", min_workers_of(self.inner))
        averages = self.inner.averages_gradients or self.inner.replicated
        object.__setattr__(self, "averages_gradients", averages)
        if not supports_min_workers(self.inner):
            reason = f"its inner method, {type(self.inner).__name__}, does not; use LocalSGD"
            object.__setattr__(self, "fixed_membership", reason)
        super().__post_init__()

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.period < 1:
            raise ValueError(f"period is {self.period}; it must be at least 1")
        require_above_zero("alpha", self.alpha)
        require_momentum("beta", self.beta)
        if self.inner.server_count or not self.inner.synchronous:
            raise ValueError(
                f"SlowMo cannot wrap {type(self.inner).__name__}: it averages all workers at the "
                "same step, so the inner method must be synchronous and must not use servers"
            )
        if self.inner.outer_steps:
            raise ValueError(
                f"SlowMo cannot wrap {type(self.inner).__name__}: that method takes its own outer "
                "steps from a model that slow momentum does not update"
            )
        self.inner.validate(workers)

    @property
    def absorbs(self) -> tuple[type, ...]:
        return self.inner.absorbs

    def absorb(self, snapshot: Holder, message: Any) -> None:
        self.inner.absorb(snapshot, message)

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        return self.inner.model(self._contributors(nodes))

    def worker_model(self, worker: Holder) -> Tensor:
        return self.inner.worker_model(worker)

    def agreed(self, round: int) -> bool:
        return (round + 1) % self.period == 0 or self.inner.agreed(round)

    def beside(self, node: Node) -> dict[str, Coroutine[Any, Any, None]]:
        return self.inner.beside(node)

    async def step(self, node: Node) -> None:
        slow = node.state(Slow)
        if slow.start is None:
            slow.start = node.parameters.clone()
            slow.momentum = torch.zeros_like(slow.start)
        await self.inner.step(node)
        if (node.round + 1) % self.period != 0:
            return
        await self.inner.settle(node)  # Receive messages in flight, so the mean includes them.
        mean = node.parameters
        if not agrees(self.inner, node):  # Otherwise, the inner method has just averaged.
            mean = await node.all_reduce(mean)
        assert slow.momentum is not None
        lr = node.optimizer.lr
        x, slow.momentum = slow_momentum(slow.start, mean, slow.momentum, lr, self.alpha, self.beta)
        charge(node, "optimizer")  # Count the outer step in simulated time.
        slow.start = x
        self.inner.restart(node, x)
        if self.buffers == "reset":
            node.optimizer.reset()
