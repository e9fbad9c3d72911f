"""Synchronous SGD with backup workers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from ..collectives import ring_mean
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..util.fields import FRACTIONAL
from .async_sgd import AsyncSGD, Pull, Push, require_one_server


@dataclass
class Arrived:
    """The gradients received for the current step, by worker, and the workers awaiting a reply."""

    pushes: dict[int, Push] = field(default_factory=dict[int, Push])
    waiting: list[int] = field(default_factory=list[int])


@dataclass(frozen=True, kw_only=True)
class BackupSyncSGD(AsyncSGD):
    """Synchronous SGD with b backup workers: a step does not wait for the b slowest.

        Over the first N = n - b gradients: x <- x - lr * mean_i g_i(x)

    The server waits for the first N gradients computed at its current parameters, takes a step and
    replies to those workers. Later gradients are dropped, and their workers continue from the
    current parameters. b = 0 recovers synchronous SGD. If fewer than N workers are alive, the
    server waits for all of them.

    Args:
        backups: b, the number of backup workers. Must be less than the number of workers.
            A fraction is rounded down.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016.
    Differences: a single server selects the first N gradients for all parameters.
    """

    backups: int = field(default=1, metadata=FRACTIONAL)

    serial: ClassVar[dict[str, Any] | None] = {"backups": 0}
    unequal_rounds: ClassVar[bool] = True
    averages_gradients: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if not 0 <= self.backups < workers:
            raise ValueError(
                f"backups is {self.backups}; it must be at least 0 and less than the number of "
                f"workers, {workers}"
            )
        require_one_server(self.servers, "BackupSyncSGD", "select gradients from different workers")

    def staleness_bound(self, workers: int) -> int | None:
        return 0

    async def serve(self, node: Node) -> None:
        arrived = node.state(Arrived)
        pushes = arrived.pushes
        try:
            worker, push = await node.recv(Push, departures=True)
        except PeerLost as lost:  # The gradients already received may now be enough.
            arrived.waiting = [rank for rank in arrived.waiting if rank != lost.peer]
        else:
            if push.taken_at == node.version:
                pushes[worker] = push
                arrived.waiting.append(worker)
            else:
                node.drop()  # Discard the stale gradient, but count its samples.
                node.send(worker, Pull(node.parameters, node.version))
        if not pushes or len(pushes) < self._required_pushes(node, pushes):
            return
        node.apply(
            ring_mean([pushes[worker].gradient for worker in sorted(pushes)]),
            taken_at=[push.taken_at for push in pushes.values()],
        )
        for worker in sorted(arrived.waiting):
            node.send(worker, Pull(node.parameters, node.version))
        pushes.clear()
        arrived.waiting.clear()

    def _required_pushes(self, node: Node, pushes: dict[int, Push]) -> int:
        """Return N, or the number of workers that have pushed or still can, if that is smaller."""
        contributors = pushes.keys() | {worker for worker in node.workers if node.is_live(worker)}
        return min(len(node.workers) - self.backups, len(contributors))
