"""Delay-compensated asynchronous SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from ..core.node import Node
from ..util.arguments import require_above_zero, require_momentum
from .async_sgd import AsyncSGD, Pull, Push


def compensate_delay(
    gradient: Tensor, now: Tensor, backup: Tensor, strength: float | Tensor
) -> Tensor:
    """Return g + lambda * g * g * (x_t - x_bak), a first-order estimate of the gradient at x_t.

    x_t is `now`, x_bak is `backup` and lambda is `strength`. Tensors are (d,), and products are
    elementwise. See Zheng et al. 2017, eq. (5), with the diagonal approximation of section 3.2.
    """
    # An unused parameter's gradient is -0.0, and must stay so (see `tensors.missing`). Adding 0.0
    # makes its correction +0.0, and -0.0 minus +0.0 is still -0.0.
    return gradient - (strength * gradient * gradient * (backup - now)).add_(0.0)


def mean_square(gradient: Tensor, before: Tensor, decay: float) -> Tensor:
    """Return the moving average (d,) of squared gradients, updated from `before`."""
    return decay * before + (1 - decay) * gradient * gradient


@dataclass
class Backups:
    """The server's initial parameters, and the parameters that it last sent to each worker."""

    start: Tensor | None = None
    sent: dict[int, tuple[int, Tensor]] = field(default_factory=dict[int, tuple[int, Tensor]])
    """The version and the parameters, by worker."""


@dataclass(frozen=True, kw_only=True)
class DelayCompensatedSGD(AsyncSGD):
    """DC-ASGD: asynchronous SGD that corrects each stale gradient to first order.

        Server, on each gradient: x <- x - lr * (g + lambda g^2 (x - x_bak))

    The worker computed g at x_bak, the parameters that it last pulled. Products are elementwise.

    Args:
        strength: lambda, the compensation strength. 0 recovers asynchronous SGD. The default is the
            paper's, and is often too small to have an effect, so tune it.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay Compensation",
    ICML 2017, algorithm 2 (DC-ASGD-c).
    """

    strength: float = 0.04

    supports_replicas: ClassVar[bool] = True

    async def serve(self, node: Node) -> None:
        backups = node.state(Backups)
        if backups.start is None:
            backups.start = node.parameters.clone()
        worker, push = await node.recv(Push)
        x = node.parameters
        version, backup = backups.sent.get(worker, (0, backups.start))
        if version != push.taken_at:
            # The worker joined late or restarted, so its x_bak is unknown. Skip compensation.
            backup = x
        gradient = push.gradient
        if self.strength != 0:
            strength = self.strength_for(node, worker, gradient)
            gradient = compensate_delay(gradient, x, backup, strength)
        node.apply(gradient, taken_at=push.taken_at)
        backups.sent[worker] = node.version, node.parameters.clone()
        node.send(worker, Pull(node.parameters, node.version))

    def strength_for(self, node: Node, worker: int, gradient: Tensor) -> float | Tensor:
        """Return lambda_t, a scalar or a tensor (d,), for a worker's gradient (d,)."""
        return self.strength


@dataclass
class MeanSquares:
    """The moving average (d,) of each worker's squared gradients."""

    of: dict[int, Tensor] = field(default_factory=dict[int, Tensor])


@dataclass(frozen=True, kw_only=True)
class AdaptiveDelayCompensatedSGD(DelayCompensatedSGD):
    """DC-ASGD whose compensation strength adapts to each coordinate.

        For worker i's gradient g: v_i <- m v_i + (1 - m) g^2;  lambda_t = lambda / sqrt(v_i + eps)
        Server: x <- x - lr * (g + lambda_t g^2 (x - x_bak))

    Args:
        strength: lambda, the compensation strength. 0 recovers asynchronous SGD.
        decay: m in [0, 1), the decay factor of the moving average.
        epsilon: eps, a positive term added for numerical stability.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay Compensation",
    ICML 2017, algorithm 2 (DC-ASGD-a).
    Differences: the paper describes a single mean square v. Like the authors' code, this
    implementation keeps one per worker and updates it before use.
    """

    strength: float = 2.0
    decay: float = 0.95
    epsilon: float = 1e-7

    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_momentum("decay", self.decay)
        require_above_zero("epsilon", self.epsilon)

    def strength_for(self, node: Node, worker: int, gradient: Tensor) -> Tensor:
        squares = node.state(MeanSquares).of
        before = squares.get(worker, torch.zeros_like(gradient))
        squares[worker] = mean_square(gradient, before, self.decay)
        return self.strength / (squares[worker] + self.epsilon).sqrt()
