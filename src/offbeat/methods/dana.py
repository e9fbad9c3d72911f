"""DANA: asynchronous Nesterov momentum."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..collectives.unused import mark_unused, unused_in
from ..core.node import Node
from ..util.arguments import require_momentum
from .async_sgd import AsyncSGD, Pull, Push


@dataclass
class Momenta:
    """A server's momentum buffer v_i (d,) for each worker, and their sum."""

    of: dict[int, Tensor] = field(default_factory=dict[int, Tensor])
    total: Tensor | None = None

    def update_momentum(self, worker: int, gradient: Tensor, decay: float) -> Tensor:
        """Update v_i <- decay v_i + g_i, and return it."""
        if self.total is None:
            self.total = torch.zeros_like(gradient)
        before = self.of.get(worker)
        renewed = gradient.clone() if before is None else decay * before + gradient
        self.total += renewed if before is None else renewed - before
        self.of[worker] = renewed
        return renewed

    def forget(self, worker: int) -> None:
        """Remove a departed worker's momentum from the sum."""
        momentum = self.of.pop(worker, None)
        if momentum is not None and self.total is not None:
            self.total -= momentum


@dataclass(frozen=True, kw_only=True)
class DANA(AsyncSGD):
    """DANA: the server keeps one momentum buffer per worker and sends a look-ahead estimate of x.

        Server, on each gradient: v_i <- beta v_i + g_i;  x <- x - lr * v_i
        Worker i continues from: x_i = x - lr * beta sum_j v_j

    The look-ahead approximates how far momentum moves x before the worker's next gradient arrives.
    With one worker, gradients are computed at the same points as in SGD with Nesterov momentum.
    beta = 0 recovers asynchronous SGD.

    Args:
        momentum: beta in [0, 1), the momentum factor.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Hakimi et al., "Taming Momentum in a Distributed Asynchronous Environment", 2019.
    Differences: the method applies momentum itself, so use SGD without momentum as the inner
    optimizer. Weight decay bypasses the momentum. The look-ahead excludes departed workers.
    """

    momentum: float = 0.5

    serial: ClassVar[dict[str, Any] | None] = {"momentum": 0.0}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_momentum("momentum", self.momentum)

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(Push)
        momenta = node.state(Momenta)
        for gone in sorted(node.departed):
            momenta.forget(gone)
        direction = momenta.update_momentum(worker, push.gradient, self.momentum)
        unused = unused_in(node, push.gradient)
        if unused:
            direction = mark_unused(node, direction.clone(), unused)
        node.apply(direction, taken_at=push.taken_at)
        assert momenta.total is not None
        look_ahead = node.parameters - node.optimizer.rates * self.momentum * momenta.total
        node.send(worker, Pull(look_ahead, node.version))
