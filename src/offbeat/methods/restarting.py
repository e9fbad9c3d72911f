"""Base class for servers that can stop a gradient that they would drop."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from ..core.messages import message
from ..core.node import Node
from ..util.fields import OMIT_DEFAULT
from .async_sgd import Pull, Push
from .gathering import GatheringSGD


@message
class StopGradient:  # server -> worker
    parameters: Tensor  # (d,) of the server's shard, from which to start again
    version: int


@dataclass
class SentVersions:
    """The latest version that a server has sent to each worker. All workers start with 0."""

    by_worker: dict[int, int] = field(default_factory=dict[int, int])


@dataclass(frozen=True, kw_only=True)
class RestartingSGD(GatheringSGD):
    """A `GatheringSGD` that can restart workers as soon as they exceed its staleness bound.

    Args:
        stop_outdated: stop a gradient as soon as it is too stale to be used, and send its worker
            the current parameters. Stopped gradients do not count against the budget.
    """

    stop_outdated: bool = field(default=False, metadata=OMIT_DEFAULT)

    messages: ClassVar[tuple[type, ...]] = (Push, Pull, StopGradient)

    @property
    def restarts_gradients(self) -> bool:
        return self.stop_outdated

    async def step(self, node: Node) -> None:
        gradient = await node.gradient(cancel_on=StopGradient if self.stop_outdated else None)
        if gradient is not None:  # pyright: ignore[reportUnnecessaryComparison]
            await self.exchange(node, gradient.vector, gradient.versions)
            return
        server, stop = await node.recv(StopGradient)
        shard = node.shards[node.servers.index(server)]
        # If the message crossed this worker's push, the reply to that push has superseded it.
        if stop.version > node.versions[shard.index]:
            node.load(stop.parameters, stop.version, shard)

    def _reply(self, node: Node, worker: int, *, has_stepped: bool) -> None:
        super()._reply(node, worker, has_stepped=has_stepped)
        if not self.stop_outdated or (bound := self.rule_of().bound) is None:
            return
        sent, version = node.state(SentVersions).by_worker, node.version
        sent[worker] = version
        if has_stepped:
            for other in node.workers:
                if version - sent.get(other, 0) > bound:
                    sent[other] = version
                    node.send(other, StopGradient(node.parameters, version))
