"""Asynchronous SGD with a parameter server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import Node


@message
class Push:  # worker -> server
    gradient: Tensor  # (d,) of the server's shard
    taken_at: int  # version of the shard in the worker's snapshot


@message
class Pull:  # server -> worker
    parameters: Tensor  # (d,) of the server's shard
    version: int


@dataclass(frozen=True, kw_only=True)
class AsyncSGD(ServerMethod):
    """Asynchronous SGD: a parameter server applies each gradient as soon as it arrives.

        Server, on each gradient: x_{k+1} = x_k - lr * g_i(x_{k-tau})

    The server replies with the updated parameters, and the worker continues from them. With
    multiple servers, the parameters are sharded and each shard has its own version counter.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Dean et al., "Large Scale Distributed Deep Networks", 2012, section 4.1 (Downpour
    with n_fetch = n_push = 1).
    Differences: workers take no local step between push and fetch.
    """

    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Push, Pull)
    serial: ClassVar[dict[str, Any] | None] = {"servers": 1}
    supports_replicas: ClassVar[bool] = True

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(Push)
        node.apply(push.gradient, taken_at=push.taken_at)
        node.send(worker, Pull(node.parameters, node.version))

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        await self.exchange(node, gradient.vector, gradient.versions)

    async def exchange(self, node: Node, gradient: Tensor, versions: Sequence[int]) -> None:
        """Push a gradient (d,) computed at the given shard versions, then pull the parameters."""
        for shard in node.shards:
            part = gradient if len(node.shards) == 1 else gradient[shard.span]
            node.send(shard.server, Push(part, versions[shard.index]))
        await pull_parameters(node)


async def pull_parameters(node: Node) -> None:
    """Receive each server's `Pull`, and load it into that server's shard of the parameters."""
    for shard in node.shards:
        _, pull = await node.recv(Pull, source=shard.server)
        node.load(pull.parameters, pull.version, shard)


def require_one_server(servers: int, name: str, harm: str) -> None:
    """Raise ValueError unless method `name` has one server. `harm` is what several would do."""
    if servers != 1:
        raise ValueError(
            f"servers is {servers}; {name} requires 1, because multiple servers would {harm}"
        )
