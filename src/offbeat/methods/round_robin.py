"""Asynchronous SGD with a round-robin server."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from typing import ClassVar

from ..core.node import Node
from ..core.suspensions import PeerLost
from .async_sgd import AsyncSGD, Pull, Push


@dataclass
class Turn:
    """The worker whose gradient the server applies next."""

    worker: int = 0


@dataclass(frozen=True, kw_only=True)
class RoundRobinSGD(AsyncSGD):
    """Delayed SGD: the server applies the workers' gradients in a fixed order.

        Server, for each worker i in turn: x_{k+1} = x_k - lr * g_i(x_{k-tau})

    With n workers, staleness is exactly n - 1 from the second cycle onward. The server replies to a
    worker after applying its gradient and skips departed workers. In a real run, or with faults or
    outages, some gradients of the last cycle may be computed but not applied.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Langford, Smola and Zinkevich, "Slow Learners are Fast", NIPS 2009, algorithm 1.
    Differences: the learning rate follows the experiment's schedule.
    """

    keeps_pace: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    def staleness_bound(self, workers: int) -> int | None:
        return workers - 1

    def budget_shares(self, workers: int, gradients: float) -> dict[int, int]:
        # If the last gradients went to whoever asks first, the server would wait forever for a
        # worker that got none. A subclass that overrides `serve` may use another order.
        if gradients == math.inf or type(self).serve is not RoundRobinSGD.serve:
            return {}
        return {rank: len(range(rank, int(gradients), workers)) for rank in range(workers)}

    async def serve(self, node: Node) -> None:
        turn = node.state(Turn)
        with contextlib.suppress(PeerLost):  # If the worker departs, the next call skips it.
            worker, push = await node.recv(Push, source=self._next_live_worker(node, turn.worker))
            turn.worker = (worker + 1) % len(node.workers)
            node.apply(push.gradient, taken_at=push.taken_at)
            node.send(worker, Pull(node.parameters, node.version))

    def _next_live_worker(self, node: Node, first: int) -> int | None:
        """Return the first live worker from `first` on, wrapping around, or None if none is."""
        workers = [*node.workers[first:], *node.workers[:first]]
        return next((worker for worker in workers if node.is_live(worker)), None)
