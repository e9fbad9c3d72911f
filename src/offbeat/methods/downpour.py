"""Downpour SGD."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..util.arguments import require_at_least
from ..util.fields import FRACTIONAL
from .async_sgd import Pull, pull_parameters


@message
class AccruedPush:  # worker -> server
    gradient: Tensor  # (d,) of the server's shard, a sum; (0,) asks for the parameters instead
    taken_at: Tensor  # (k,) int64: versions of the shard that the k gradients were taken at


@dataclass
class Accrued:
    """A worker's gradients since its last push, and whether it has fetched parameters yet."""

    gradient: Tensor | None = None
    """The sum (d,) of those gradients."""
    taken_at: list[tuple[int, ...]] = field(default_factory=list[tuple[int, ...]])
    """For each gradient, the version of every shard."""
    fetched: bool = False


@dataclass(frozen=True, kw_only=True)
class Downpour(ServerMethod):
    """Downpour SGD: workers train locally between fetching parameters and pushing summed gradients.

        Worker i, each step: a_i <- a_i + g_i(x_i);  x_i <- x_i - alpha g_i(x_i)
        Every n_push steps: x <- x - lr * a_i;  a_i <- 0
        Every n_fetch steps: x_i <- x

    The server holds x, and a_i is the sum that worker i has not pushed yet. The fetch can overlap
    with the gradient computation.

    The server uses the inner optimizer. Use `torch.optim.Adagrad` to match the paper; it adds eps =
    1e-10 outside the square root. A push contains the sum of its gradients, not their mean.

    Args:
        fetch_every: n_fetch, the number of worker steps between fetches.
        push_every: n_push, the number of worker steps between pushes.
        local_lr: alpha, the learning rate of the plain SGD steps on the worker's local copy.
        fetch: Whether a fetch overlaps with the next gradient computation or blocks before it. The
            first fetch always blocks.
        warm_start: Number of pushes from a single worker before the servers reply to the others.

    Roles: worker, server. Messages: AccruedPush, Pull.
    Reference: Dean et al., "Large Scale Distributed Deep Networks", 2012, section 4.1 and
    the client's pseudocode in the appendix.
    Differences: a worker waits for an overlapped fetch as soon as the concurrent gradient is
    computed. The first push contains n_push gradients; in the paper it contains one.
    """

    fetch_every: int = 1
    push_every: int = 1
    local_lr: float = 0.01
    fetch: Literal["overlap", "wait"] = "overlap"
    warm_start: int = field(default=0, metadata=FRACTIONAL)

    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (AccruedPush, Pull)
    serial: ClassVar[dict[str, Any] | None] = {
        "servers": 1,
        "fetch_every": 1,
        "push_every": 1,
        "fetch": "wait",
    }
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_at_least(1, fetch_every=self.fetch_every, push_every=self.push_every)
        require_at_least(0, warm_start=self.warm_start)
        if not self.local_lr >= 0:
            raise ValueError(f"local_lr is {self.local_lr:g}; it must not be negative")

    async def serve(self, node: Node) -> None:
        worker, push = await self._receive(node)
        if len(push.taken_at):
            node.apply(push.gradient, taken_at=push.taken_at.tolist())
        else:  # An empty push is a request to fetch.
            node.send(worker, Pull(node.parameters, node.version))

    async def _receive(self, node: Node) -> tuple[int, AccruedPush]:
        """Receive a push or a fetch. During the warm start, accept only the first live worker."""
        while node.version < self.warm_start:
            live = (w for w in node.workers if w not in node.departed and node.is_live(w))
            if (first := next(live, None)) is None:
                break
            with contextlib.suppress(PeerLost):
                return await node.recv(AccruedPush, source=first)
        return await node.recv(AccruedPush)

    async def step(self, node: Node) -> None:
        accrued, fetching = node.state(Accrued), None
        if not accrued.fetched or node.round % self.fetch_every == 0:
            fetching = node.start(self._fetch(node))
            if self.fetch == "wait" or not accrued.fetched:
                await fetching
        gradient = await node.gradient()
        if fetching is not None:
            await fetching
        accrued.fetched = True
        accrued.taken_at.append(gradient.versions)
        total = gradient.vector if accrued.gradient is None else accrued.gradient + gradient.vector
        accrued.gradient = total
        node.mix(add=-self.local_lr * gradient.vector)  # The local step bypasses the optimizer.
        if (node.round + 1) % self.push_every == 0:
            self._push(node, total, accrued.taken_at)
            accrued.gradient, accrued.taken_at = None, []

    def _push(self, node: Node, total: Tensor, taken_at: list[tuple[int, ...]]) -> None:
        for shard in node.shards:
            versions = torch.tensor([by_shard[shard.index] for by_shard in taken_at])
            node.send(shard.server, AccruedPush(total[shard.span], versions))

    async def _fetch(self, node: Node) -> None:
        """Load the parameters of every server. An empty push requests them."""
        request = AccruedPush(node.parameters[:0], torch.empty(0, dtype=torch.int64))
        for shard in node.shards:
            node.send(shard.server, request)
        await pull_parameters(node)
