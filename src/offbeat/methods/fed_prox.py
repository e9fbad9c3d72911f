"""FedProx: federated averaging with a proximal term."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ..collectives.unused import mark_unused, unused_in
from ..core.node import Node
from ..core.suspensions import Gradient
from .fed_avg import FedAvg


@dataclass
class Anchor:
    theta: Tensor | None = None
    """The model (d,) from which the worker's current round began."""


@dataclass(frozen=True, kw_only=True)
class FedProx(FedAvg):
    """FedProx: FedAvg with a proximal term in the local steps.

        Client i, each step from x_i = theta: x_i <- x_i - lr * (g_i(x_i) + mu (x_i - theta))

    The proximal term limits how far clients with different data move from the server's theta.

    Args:
        mu: The weight of the proximal term (mu / 2) |x - theta|^2. 0 gives FedAvg.

    Roles: worker, server. Messages: Pull, ClientModel, RoundSpan.
    Reference: Li et al., "Federated Optimization in Heterogeneous Networks", MLSys 2020.
    Differences: the server waits for slow clients instead of taking their partial work. As in the
    authors' code, clients are sampled uniformly and weighted by their samples.
    """

    mu: float = 0.01

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if not 0 <= self.mu < math.inf:
            raise ValueError(f"mu is {self.mu:g}; it must be at least 0 and finite")

    async def begin(self, node: Node) -> None:
        await super().begin(node)
        node.state(Anchor).theta = node.parameters.clone()

    def local_step(self, node: Node, gradient: Gradient) -> None:
        theta = node.state(Anchor).theta
        assert theta is not None
        proximal = gradient.vector + self.mu * (node.parameters - theta)
        node.apply(mark_unused(node, proximal, unused_in(node, gradient.vector)), gradient.version)

    def finish(self, node: Node) -> Any:
        node.state(Anchor).theta = None
        return super().finish(node)
