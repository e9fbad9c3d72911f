"""Elastic averaging SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from ..core.invariants import Ledger
from ..core.method import ServerMethod
from ..core.node import Node
from .ad_psgd import Difference, Offer


def elastic_difference(x: Tensor, center: Tensor, moving_rate: float) -> Tensor:
    """Return alpha (x - c), shape (d,), which an exchange subtracts from x and adds to c."""
    return moving_rate * (x - center)


def _sum(values: Tensor) -> Tensor:
    return values.sum().reshape(1)


def _carried(message: Any) -> Tensor | None:
    """Return the sum of the parameter change that a message carries, for the `ledger`."""
    return _sum(message.delta) if isinstance(message, Difference) else None


@dataclass(frozen=True, kw_only=True)
class ElasticAveragingSGD(ServerMethod):
    """EASGD: every tau steps, a worker's x_i and the server's center c move toward each other.

        Every tau steps: d = alpha (x_i - c);  x_i <- x_i - d;  c <- c + d
        Each step, with xhat_i from before the exchange: x_i <- x_i - lr * g_i(xhat_i)

    Between exchanges, workers take local steps without waiting. The update is symmetric, so an
    exchange preserves x_i + c. The evaluated model is the center. With a Nesterov inner optimizer,
    this is EAMSGD.

    Args:
        local_steps: tau, the number of local steps between exchanges.
        elasticity: beta. With p workers, the moving rate is alpha = beta / p.

    Roles: worker, server. Messages: Offer, Difference.
    Reference: Zhang, Choromanska, LeCun, "Deep learning with Elastic Averaging SGD", NIPS 2015,
    algorithm 1.
    Differences: EAMSGD uses the inner optimizer's momentum. PyTorch's Nesterov momentum stores the
    parameters at the look-ahead point, so the exchange also uses that point.
    """

    local_steps: int = 8
    elasticity: float = 0.9

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Offer, Difference)
    serial: ClassVar[dict[str, Any] | None] = None
    # Conformance checks use this to verify that exchanges conserve the sum of x_i and c. It sums
    # over all coordinates, because each server holds only a shard.
    ledger: ClassVar[Ledger | None] = Ledger(
        held=lambda node: _sum(node.parameters), carried=_carried
    )
    supports_replicas: ClassVar[bool] = True
    _sends_after_updates: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.local_steps < 1:
            raise ValueError(f"local_steps is {self.local_steps}; it must be at least 1")
        if not 0 < self.elasticity <= workers:
            raise ValueError(
                f"elasticity is {self.elasticity:g}; it must be above 0 and at most the number of "
                f"workers, {workers}"
            )

    async def serve(self, node: Node) -> None:
        worker, offer = await node.recv(Offer)
        moving_rate = self.elasticity / len(node.workers)
        delta = elastic_difference(offer.parameters, node.parameters, moving_rate)
        node.mix(add=delta)
        node.send(worker, Difference(-delta))

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        if node.round % self.local_steps == 0:
            for shard in node.shards:
                node.send(shard.server, Offer(node.parameters[shard.span]))
            for shard in node.shards:
                _, answer = await node.recv(Difference, source=shard.server)
                node.mix(add=answer.delta, part=shard)
        node.apply(gradient)
