"""Stale synchronous parallel SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from ..core.messages import message
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..util.fields import FRACTIONAL
from .async_sgd import AsyncSGD, Pull, pull_parameters


@message
class Update:  # worker -> server
    gradient: Tensor  # (d,) of the server's shard
    taken_at: int  # version of the shard in the worker's snapshot
    clock: int  # gradients that the worker has now sent


@dataclass
class Clocks:
    """A server's record of each worker's progress."""

    of: dict[int, int] = field(default_factory=dict[int, int])
    """The clock of each worker's latest update."""
    waiting: list[int] = field(default_factory=list[int])
    """The workers that are waiting for a reply."""


@dataclass(frozen=True, kw_only=True)
class StaleSynchronousSGD(AsyncSGD):
    """SSP: asynchronous SGD whose fastest worker is never more than s clocks ahead of the slowest.

        Server, on each gradient: x_{k+1} = x_k - lr * g_i(x_{k-tau})
        Worker i continues when: c_i - min_j c_j <= s

    The clock c_i counts worker i's gradients, and the minimum is over live workers. The reply
    includes all updates from earlier clocks, the worker's own updates and possibly newer ones. With
    s = 0, all workers compute gradients at the same parameters.

    Args:
        bound: s, the staleness bound in clocks. None recovers asynchronous SGD.

    Roles: worker, server. Messages: Update, Pull.
    Reference: Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter
    Server", NIPS 2013.
    Differences: workers continue from the latest parameters instead of a sufficiently fresh cache.
    A worker that joins late starts at a clock that no worker has started, so its first gradient may
    be one clock further ahead.
    """

    bound: int | None = field(default=3, metadata=FRACTIONAL)

    messages: ClassVar[tuple[type, ...]] = (Update, Pull)
    keeps_pace: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.bound is not None and self.bound < 0:
            raise ValueError(f"bound is {self.bound}; it must not be negative")

    def staleness_bound(self, workers: int) -> int | None:
        # Between a worker's pull and push, each other one can go from clock c - s to c + s + 1.
        return None if self.bound is None else (2 * self.bound + 1) * (workers - 1)

    async def serve(self, node: Node) -> None:
        clocks = node.state(Clocks)
        try:
            worker, update = await node.recv(Update, departures=True)
        except PeerLost as lost:  # Other workers may have been waiting for the lost one.
            clocks.waiting = [rank for rank in clocks.waiting if rank != lost.peer]
        else:
            node.apply(update.gradient, taken_at=update.taken_at)
            clocks.of[worker] = update.clock
            clocks.waiting.append(worker)
        slowest = self._slowest_clock(node, clocks)
        ready = [rank for rank in clocks.waiting if self._is_within_bound(clocks.of[rank], slowest)]
        clocks.waiting = [rank for rank in clocks.waiting if rank not in ready]
        for rank in ready:
            node.send(rank, Pull(node.parameters, node.version))

    def _is_within_bound(self, clock: int, slowest: int) -> bool:
        return self.bound is None or clock - slowest <= self.bound

    def _slowest_clock(self, node: Node, clocks: Clocks) -> int:
        """Return the lowest clock of a live worker. A late joiner starts at its first round."""
        live = [rank for rank in node.workers if rank not in node.departed]
        reached = (max(clocks.of.get(r, 0), node.first_round.get(r, 0)) for r in live)
        return min(reached, default=0)

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        for shard in node.shards:
            taken_at = gradient.versions[shard.index]
            node.send(shard.server, Update(gradient.vector[shard.span], taken_at, node.round + 1))
        await pull_parameters(node)
