"""Hogwild!: lock-free updates to shared parameters on one machine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ..core.method import Holder, Method, ModelLost
from ..core.node import Node


@dataclass(frozen=True, kw_only=True)
class Hogwild(Method):
    """Hogwild!: all workers update one model in shared memory without locks.

        Each worker, at its own pace: xhat = x;  x <- x - lr * g_i(xhat)

    A worker copies x to xhat while others write to x, computes a gradient at the copy, and updates
    x in place, one coordinate at a time. If two workers update a coordinate concurrently, one
    update may be lost.

    Roles: worker. Messages: none.
    Reference: Niu et al., "HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic Gradient
    Descent", NIPS 2011, algorithm 1.
    Differences: uses dense minibatch gradients, whereas the paper's are sparse. Writes do not use
    compare-and-swap. The inner optimizer state, such as momentum, is local to each worker.
    """

    family: ClassVar[str] = "shared memory"
    synchronous: ClassVar[bool] = False
    survives_loss: ClassVar[bool] = True
    shares_parameters: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        """Return the shared parameter vector (d,)."""
        if not nodes:
            raise ModelLost("no worker is left")
        return nodes[0].parameters
