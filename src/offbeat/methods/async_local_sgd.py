"""Asynchronous Local SGD: delayed Nesterov momentum and dynamic local updates."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import floor
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import Node
from ..util.arguments import require_at_least
from .diloco import check_outer_settings


@message
class PseudoGradient:  # worker -> server
    change: Tensor  # (d,) of the server's shard: the parameters before minus after the local steps
    seconds: float  # mean duration of one local step
    taken_at: int  # version of the shard before the local steps


@message
class Model:  # server -> worker
    parameters: Tensor  # (d,) of the server's shard
    version: int
    local_steps: int  # how many local steps the worker should take next


def delayed_nesterov(
    x: Tensor,
    gradient: Tensor,
    momentum: Tensor,
    collected: Tensor,
    *,
    due: bool,
    lr: float,
    beta: float,
    period: int,
    activation: float,
) -> tuple[Tensor, Tensor, Tensor]:
    """Take a delayed Nesterov step, and return the new (x, m, Delta). All tensors are (d,).

        Delta += g
        if due:  m <- b m + Delta/N;  x <- x - lr ((1 - cN + c) b m + g/N);  Delta <- 0
        else:    x <- x - lr (c b m + g/N)

    N is `period`, c is `activation` and b is `beta`. N = 1 gives the Nesterov momentum of
    `torch.optim.SGD`. See Liu et al. 2024, algorithm 3.
    """
    collected = collected + gradient
    weight = activation
    if due:
        momentum = beta * momentum + collected / period
        weight = 1 - activation * period + activation
        collected = torch.zeros_like(collected)
    return x - lr * (weight * beta * momentum + gradient / period), momentum, collected


def dynamic_steps(seconds: float, fastest: float, local_steps: int) -> int:
    """Scale `local_steps` down for a worker whose step takes `seconds` instead of `fastest`."""
    if seconds <= fastest:
        return local_steps
    # The 1e-9 keeps rounding errors from pushing an integer result just below that integer.
    return max(1, floor(fastest / seconds * local_steps + 1e-9))


@dataclass
class Outer:
    """A server's outer optimizer state, and the workers' measured speeds."""

    momentum: Tensor | None = None
    """The momentum m (d,)."""
    collected: Tensor | None = None
    """Delta (d,), the sum of the pseudo-gradients since the last momentum update."""
    seconds: dict[int, float] = field(default_factory=dict[int, float])
    """Each worker's duration of one local step."""


@dataclass
class LocalRun:
    """A worker's local steps since it last received the model."""

    start: Tensor | None = None
    """The parameters (d,) before these steps, or None if the next step begins a new run."""
    versions: tuple[int, ...] = ()
    """The version of each shard of `start`."""
    steps: int = 0
    """The number of steps to take, or 0 before the first run."""
    done: int = 0
    began: float = 0.0
    """The start time, in seconds."""


@dataclass(frozen=True, kw_only=True)
class AsyncLocalSGD(ServerMethod):
    """Asynchronous Local SGD: the server applies each worker's pseudo-gradient on arrival.

        Worker w, after H_w local steps: g = theta_start - x_w
        Server, on every Nth arrival: m <- beta m + (1 / N) sum_{j=1}^N g_j
        Then, on each arrival: theta <- theta - eta (a beta m + g / N);  x_w <- theta

    Updating the momentum on every arrival makes it too large, because k pseudo-gradients from the
    same starting point amount to one update. Delayed Nesterov (DN) updates it once with the mean of
    N pseudo-gradients. With dynamic local updates (DyLU), slow workers take fewer steps, H_w =
    floor(v_w / max v * H), so that all workers finish at about the same time.

    The factor a is 1 - c N + c when m is updated, and c otherwise. Set `momentum_period=1` for
    Nesterov momentum, and also `outer_momentum=0` for SGD. Both apply each pseudo-gradient in full,
    so divide `outer_lr` by the number of workers.

    Args:
        local_steps: H, the number of local steps of the fastest worker. All workers use H until
            their speeds are known.
        outer_lr: eta, the outer learning rate, applied to the mean of N pseudo-gradients.
        outer_momentum: beta, the outer momentum factor.
        momentum_period: N, the number of arrivals per momentum update. Defaults to the number of
            workers.
        momentum_activation: c in [0, 1/N], the fraction of the momentum applied in steps between
            momentum updates.
        dynamic: Whether slow workers take fewer local steps.

    The trace records local steps with staleness 0. The staleness of a server step is the number of
    pseudo-gradients received from other workers since the worker was sent its model.

    Roles: worker, server. Messages: PseudoGradient, Model.
    Reference: Liu et al., "Asynchronous Local-SGD Training for Language Modeling", 2024,
    algorithms 2 and 3.
    Differences: a worker's speed is measured over its most recent local steps. There is no grace
    period for grouping arrivals. Each worker keeps its data shard and inner optimizer state, and
    follows the experiment's learning rate schedule.
    """

    local_steps: int = 8
    outer_lr: float = 0.7
    outer_momentum: float = 0.5
    momentum_period: int | None = None
    momentum_activation: float = 0.0
    dynamic: bool = True

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (PseudoGradient, Model)
    serial: ClassVar[dict[str, Any] | None] = None
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_at_least(1, local_steps=self.local_steps, momentum_period=self.momentum_period)
        check_outer_settings(self.outer_lr, self.outer_momentum)
        period = workers if self.momentum_period is None else self.momentum_period
        if not 0 <= self.momentum_activation <= 1 / period:
            raise ValueError(
                f"momentum_activation is {self.momentum_activation:g}; it must be from 0 to "
                f"1 / momentum_period = {1 / period:g}"
            )

    async def serve(self, node: Node) -> None:
        outer = node.state(Outer)
        if outer.momentum is None or outer.collected is None:
            outer.momentum = torch.zeros_like(node.parameters)
            outer.collected = torch.zeros_like(node.parameters)
        worker, pseudo_gradient = await node.recv(PseudoGradient)
        period = self.momentum_period or len(node.workers)
        theta, outer.momentum, outer.collected = delayed_nesterov(
            node.parameters,
            pseudo_gradient.change,
            outer.momentum,
            outer.collected,
            due=(node.version + 1) % period == 0,
            lr=self.outer_lr,
            beta=self.outer_momentum,
            period=period,
            activation=self.momentum_activation,
        )
        node.load(theta, node.version + 1, taken_at=pseudo_gradient.taken_at)
        outer.seconds[worker] = pseudo_gradient.seconds
        steps = self._next_local_steps(node, worker, outer.seconds)
        node.send(worker, Model(node.parameters, node.version, steps))

    def _next_local_steps(self, node: Node, worker: int, seconds: dict[int, float]) -> int:
        """Return H_w, from the worker's step duration relative to the fastest live worker's."""
        if not self.dynamic:
            return self.local_steps
        durations = [duration for rank, duration in seconds.items() if rank not in node.departed]
        return dynamic_steps(seconds[worker], min(durations, default=0.0), self.local_steps)

    async def step(self, node: Node) -> None:
        run = node.state(LocalRun)
        if run.start is None:
            run.start, run.done, run.began = node.parameters.clone(), 0, node.now
            run.versions = tuple(node.versions)
            run.steps = run.steps or self.local_steps
        gradient = await node.gradient()
        node.apply(gradient)
        run.done += 1
        if run.done == run.steps:
            await self._exchange(node, run, run.start - node.parameters)

    async def _exchange(self, node: Node, run: LocalRun, change: Tensor) -> None:
        """Send the pseudo-gradient to the servers, and load the model that they return."""
        seconds = (node.now - run.began) / run.done
        for shard in node.shards:
            taken_at = run.versions[shard.index]
            node.send(shard.server, PseudoGradient(change[shard.span], seconds, taken_at))
        for shard in node.shards:
            _, model = await node.recv(Model, source=shard.server)
            node.load(model.parameters, model.version, shard)
            if shard.index == 0:  # Every server proposes a count, so follow the first.
                run.steps = model.local_steps
        run.start = None
