"""Synchronous SGD with a parameter server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from ..collectives import ring_mean
from ..core.messages import message
from ..core.method import Holder, Method, ServerMethod
from ..core.node import Node
from ..core.suspensions import PeerLost
from .async_sgd import Pull, Push, pull_parameters


@message
class Mean:  # server -> worker
    gradient: Tensor  # (d,) of the server's shard


@dataclass(frozen=True, kw_only=True)
class SyncSGD(ServerMethod):
    """Synchronous SGD with a parameter server, which waits for every worker's gradient.

        Each step: x <- x - lr * mean_i g_i(x)

    Either the servers take the step and return the parameters, or they return the mean gradient and
    every worker takes the same step with its own optimizer, including momentum.

    Servers wait only for live workers. Servers that return gradients cannot provide parameters and
    optimizer state to a worker that joins late, so that mode requires all workers.

    Args:
        returns: Whether servers return the "parameters" or the mean "gradient".

    Roles: worker, server. Messages: Push, then Pull or Mean.
    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016.
    Differences: see `BackupSyncSGD` for backup workers. The summation order matches `AllReduceSGD`,
    so a single server gives bitwise identical results.
    """

    returns: Literal["parameters", "gradient"] = "parameters"

    messages: ClassVar[tuple[type, ...]] = (Push, Pull, Mean)
    synchronous: ClassVar[bool] = True
    averages_gradients: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"servers": 1}
    supports_replicas: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        # Override the class attribute, because returning gradients requires all workers.
        object.__setattr__(self, "survives_loss", self.returns == "parameters")

    async def serve(self, node: Node) -> None:
        pushes = await self._gather(node)
        if not pushes:
            return
        mean = ring_mean([pushes[worker].gradient for worker in sorted(pushes)])
        if self.returns == "parameters":
            node.apply(mean, taken_at=[push.taken_at for push in pushes.values()])
        for worker in sorted(pushes):
            if self.returns == "parameters":
                node.send(worker, Pull(node.parameters, node.version))
            else:
                node.send(worker, Mean(mean))

    async def _gather(self, node: Node) -> dict[int, Push]:
        """Return this round's pushes from all live workers, and from any that failed after sending.

        The result is empty if all remaining workers fail first. A worker that joins then starts a
        new round.
        """
        pushes: dict[int, Push] = {}
        # Recheck after each push, because workers may join or leave while the server waits. If no
        # worker is live, `awaited` is None, which accepts a push from any worker that joins.
        while (awaited := self._next_awaited(node, pushes)) is not None or not pushes:
            try:
                worker, push = await node.recv(Push, source=awaited)
                pushes[worker] = push
            except PeerLost:
                if not self.survives_loss:
                    raise
                if not pushes and self._next_awaited(node, pushes) is None:
                    break
        for worker in sorted(node.departed - pushes.keys()):
            if unread := node.poll(Push, source=worker):
                _, pushes[worker] = unread
        return pushes

    def _next_awaited(self, node: Node, pushes: dict[int, Push]) -> int | None:
        """Return the next worker to wait for, or None if no required worker has yet to push."""
        needed = (w for w in node.workers if node.is_live(w) or not self.survives_loss)
        return next((worker for worker in needed if worker not in pushes), None)

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        for shard in node.shards:
            taken_at = gradient.versions[shard.index]
            node.send(shard.server, Push(gradient.vector[shard.span], taken_at))
        if self.returns == "parameters":
            await pull_parameters(node)
        else:
            replies = [await node.recv(Mean, source=shard.server) for shard in node.shards]
            mean = torch.cat([reply.gradient for _, reply in replies])
            node.apply(mean, taken_at=gradient.version)

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        """Return the servers' parameters, or the mean over workers if servers return gradients."""
        if self.returns == "gradient":
            return Method.model(self, [node for node in nodes if not node.is_server])
        return super().model(nodes)

    def agreed(self, round: int) -> bool:
        return True
