"""Asynchronous SGD with minibatches assigned by the server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import Node


@message
class Result:  # worker -> server
    gradient: Tensor  # (d,) of the server's shard; (0,) when a worker asks for its first minibatch
    taken_at: int  # version of the shard in the worker's snapshot


@message
class Work:  # server -> worker
    parameters: Tensor  # (d,) of the server's shard
    version: int
    batch: Tensor  # (b,) sample indices of the next minibatch; (0,) except from the first server


@dataclass
class Dispatch:
    """The first server's record of assigned minibatches, numbered in the global sample order."""

    following: int = 0
    """The first minibatch that has not been assigned yet."""
    out: dict[int, int] = field(default_factory=dict[int, int])
    """The minibatch that each worker is computing."""
    returned: list[int] = field(default_factory=list[int])
    """The unfinished minibatches of departed workers, which are reassigned first."""

    def take_back(self, worker: int) -> None:
        if worker in self.out:
            self.returned.append(self.out.pop(worker))

    def hand_out(self, worker: int) -> int:
        if self.returned:
            number = self.returned.pop(0)
        else:
            number, self.following = self.following, self.following + 1
        self.out[worker] = number
        return number


@dataclass
class Assignment:
    """The sample indices of a worker's next minibatch."""

    batch: Tensor | None = None


@dataclass(frozen=True, kw_only=True)
class DispatchedAsyncSGD(ServerMethod):
    """Asynchronous SGD whose server assigns minibatches from one global sample order.

        Server, on each gradient: x_{k+1} = x_k - lr * g_i(x_{k-tau})

    The first server sends the sample indices of the next minibatch with the parameters, so no
    sample is used twice in an epoch, regardless of worker speeds. The unfinished minibatch of a
    departed worker is reassigned. A single worker sees the same minibatches as serial SGD.

    Every assigned minibatch is finished, whatever `budget.counts` is. With unequal workers, a run
    that uses up its samples therefore ends with several stale gradients, which can lower its final
    accuracy. Stop at a target or a time, or decay the learning rate, to avoid that.

    Roles: worker, server. Messages: Result, Work.
    Reference: Li et al., "Scaling Distributed Machine Learning with the Parameter Server",
    OSDI 2014.
    Differences: every worker stores the full dataset and receives only sample indices.
    """

    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Result, Work)
    serial: ClassVar[dict[str, Any] | None] = {"servers": 1}
    chooses_samples: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    async def serve(self, node: Node) -> None:
        worker, result = await node.recv(Result)
        is_first_request = len(result.gradient) == 0
        if not is_first_request:
            node.apply(result.gradient, taken_at=result.taken_at)
        batch = torch.empty(0, dtype=torch.int64)
        if node.rank == node.servers[0]:
            number = self._assign_minibatch(node, worker, is_first_request=is_first_request)
            batch = node.minibatch(number)
        node.send(worker, Work(node.parameters, node.version, batch))

    def _assign_minibatch(self, node: Node, worker: int, *, is_first_request: bool) -> int:
        """Mark the worker's minibatch as done, if it had one, and return its next one's number."""
        dispatch = node.state(Dispatch)
        if not is_first_request:
            del dispatch.out[worker]
        # Reclaim the minibatches of departed workers, and of this one if it has restarted.
        for other in sorted(dispatch.out):
            if other == worker or not node.is_live(other):
                dispatch.take_back(other)
        return dispatch.hand_out(worker)

    async def step(self, node: Node) -> None:
        assigned = node.state(Assignment)
        if assigned.batch is None:  # Ask for the first minibatch with an empty gradient.
            for shard in node.shards:
                node.send(shard.server, Result(node.parameters[:0], node.versions[shard.index]))
            assigned.batch = await self._receive_work(node)
        gradient = await node.gradient(batch=assigned.batch)
        for shard in node.shards:
            taken_at = gradient.versions[shard.index]
            node.send(shard.server, Result(gradient.vector[shard.span], taken_at))
        assigned.batch = await self._receive_work(node)

    async def _receive_work(self, node: Node) -> Tensor:
        """Load every server's parameters, and return the next minibatch's sample indices (b,)."""
        batches: list[Tensor] = []
        for shard in node.shards:
            _, work = await node.recv(Work, source=shard.server)
            node.load(work.parameters, work.version, shard)
            batches.append(work.batch)
        return batches[0]
