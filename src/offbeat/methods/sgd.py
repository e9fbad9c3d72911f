"""Serial SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from ..core.method import Method
from ..core.node import Node


@dataclass(frozen=True, kw_only=True)
class SGD(Method):
    """Minibatch SGD without communication.

        Each step: x <- x - lr * g(x)

    With one worker, this is the serial baseline. Multiple workers train independently, and the
    evaluated model is their mean.

    Roles: worker. Messages: none.
    Reference: Robbins and Monro, "A Stochastic Approximation Method", 1951.
    """

    family: ClassVar[str] = "serial"
    synchronous: ClassVar[bool] = True
    survives_loss: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    @property
    def _never_communicates(self) -> bool:
        return type(self).step is SGD.step and not self.background

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)
