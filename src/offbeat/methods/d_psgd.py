"""Decentralized parallel SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from ..collectives.exchange import send_weighted
from ..core.messages import message
from ..core.method import Method
from ..core.node import Node
from ..topology import Ring, Topology
from ..topology.mixing import require_doubly_stochastic_round


@message
class Weighted:
    parameters: Tensor  # (d,): W_ji x_i, from i to j


@dataclass(frozen=True, kw_only=True)
class DPSGD(Method):
    """D-PSGD: in each step, a worker averages its parameters with those of its neighbors.

        Worker i: x_i <- sum_j W_ij x_j - lr * g_i(x_i)

    The gradient is computed at x_i before averaging, so computation overlaps with communication.

    Args:
        topology: Topology with a doubly stochastic mixing matrix W. May be time-varying.

    Roles: worker. Messages: Weighted.
    Reference: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms? A Case
    Study for Decentralized Parallel Stochastic Gradient Descent", NIPS 2017, algorithm 1.
    Differences: W need not be symmetric. Momentum is local to each worker.
    """

    topology: Topology = field(default_factory=Ring)

    family: ClassVar[str] = "decentralized"
    messages: ClassVar[tuple[type, ...]] = (Weighted,)
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"topology": Ring()}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        for round in self.topology.typical_rounds(workers):
            try:
                require_doubly_stochastic_round(self.topology, workers, round)
            except ValueError as error:
                method, name = type(self).__name__, type(self.topology).__name__
                raise ValueError(
                    f"{method} needs a doubly stochastic mixing matrix, but got {name} with "
                    f"{workers} workers: {error}"
                ) from error

    async def step(self, node: Node) -> None:
        peers = node.peers(self.topology)
        send_weighted(node, Weighted(node.parameters), peers.out)
        gradient = await node.gradient()
        # Receive all before mixing, so that an evaluation meanwhile never sees a partial sum.
        received = [await node.recv(Weighted, source=peer) for peer in peers.into]
        own_weight = peers.self_weight
        for _, weighted in received:
            node.mix(scale=own_weight, add=weighted.parameters)
            own_weight = 1.0  # Scale this worker's own parameters only once.
        node.apply(gradient)
