"""All-reduce SGD."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from ..collectives import Chunk, ring_all_reduce
from ..core.node import Node
from .elastic import ElasticMethod


@dataclass(frozen=True, kw_only=True)
class AllReduceSGD(ElasticMethod):
    """Synchronous data-parallel SGD: every worker applies the mean of all gradients.

        Every worker: x <- x - lr * mean_i g_i(x)

    Roles: worker. Messages: all-reduce.
    Reference: Goyal et al., "Accurate, Large Minibatch SGD", 2017, eq. (2).
    """

    family: ClassVar[str] = "all-reduce"
    averages_gradients: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True
    replicated: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        await node.apply_mean(gradient)

    def agreed(self, round: int) -> bool:
        return True


@dataclass(frozen=True, kw_only=True)
class RingAllReduceSGD(AllReduceSGD):
    """All-reduce SGD with the ring all-reduce implemented as explicit messages.

    The result is bitwise identical to `AllReduceSGD`, which uses the runtime's collective.
    This method always uses a ring, and ignores `cluster.all_reduce`.

    Roles: worker. Messages: Chunk, 2(n-1) of size d/n per step.
    Reference: Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms", 2009.
    """

    messages: ClassVar[tuple[type, ...]] = (Chunk,)

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        vector = gradient.vector
        node.require_finite(vector)
        # `reduce` supplies the participants, and repeats the ring if one fails under `min_workers`.
        ring = partial(ring_all_reduce, node, vector)
        mean = await node.reduce(ring, tag=(0, node.round))
        node.apply(mean, taken_at=gradient.version)
