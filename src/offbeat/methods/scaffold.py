"""SCAFFOLD: federated averaging with control variates."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..collectives.unused import mark_unused, unused_in
from ..core.messages import message
from ..core.node import Node
from ..core.suspensions import Gradient
from .fed_avg import FedAvg, RoundSpan, absent_workers


@message
class ControlledModel:
    parameters: Tensor  # (d,)
    control: Tensor  # (d,): c - c_i from the server, and the new c_i from a worker


@dataclass
class Controls:
    """The server's control variates c_i (d,) by client, and their sum. A missing one is zero."""

    clients: dict[int, Tensor] = field(default_factory=dict[int, Tensor])
    total: Tensor | float = 0.0


@dataclass
class Correction:
    """A worker's correction c - c_i, and the sum and number of this round's gradients."""

    drift: Tensor | float = 0.0
    gradients: Tensor | float = 0.0
    steps: int = 0


@dataclass(frozen=True, kw_only=True)
class SCAFFOLD(FedAvg):
    """SCAFFOLD: FedAvg with control variates that correct the local steps.

        Client i, each step from x_i = theta: x_i <- x_i - lr * (g_i(x_i) + c - c_i)
        After the round's K steps: c_i <- (1 / K) sum_k g_{i,k};  theta <- mean_i x_i

    c_i estimates client i's gradient, and c is the mean of all c_i, so c - c_i cancels the drift
    toward the client's own optimum. Clients count equally. `outer_lr` is the global step size.

    Roles: worker, server. Messages: ControlledModel, RoundSpan.
    Reference: Karimireddy et al., "SCAFFOLD: Stochastic Controlled Averaging for Federated
    Learning", ICML 2020, algorithm 1 with option II.
    Differences: the new c_i is the mean of the round's gradients. With plain SGD this equals option
    II, c_i - c + (theta - x) / (K lr), and it remains valid with other optimizers. The server
    stores the c_i, so that it can remove departed clients from c. Message sizes are the same.
    """

    messages: ClassVar[tuple[type, ...]] = (ControlledModel, RoundSpan)
    reply: ClassVar[type] = ControlledModel
    weights_by_samples: ClassVar[bool] = False

    # `FedAvg` calls the following in this order. The first and the last run on the server.

    def invitation(self, node: Node, worker: int) -> Any:
        controls, absent = node.state(Controls), absent_workers(node)
        for rank in absent:  # Remove their c_i from c.
            controls.total = controls.total - controls.clients.pop(rank, 0.0)
        client_control = controls.clients.get(worker, torch.zeros_like(node.parameters))
        mean = controls.total / (len(node.workers) - len(absent))
        return ControlledModel(node.parameters, mean - client_control)

    async def begin(self, node: Node) -> None:
        _, received = await node.recv(ControlledModel, source=node.server)
        node.load(received.parameters)
        node.state(Correction).drift = received.control.clone()

    def local_step(self, node: Node, gradient: Gradient) -> None:
        local = node.state(Correction)
        local.gradients, local.steps = local.gradients + gradient.vector, local.steps + 1
        corrected = gradient.vector + local.drift
        node.apply(mark_unused(node, corrected, unused_in(node, gradient.vector)), gradient.version)

    def finish(self, node: Node) -> Any:
        local = node.state(Correction)
        control = torch.as_tensor(local.gradients / local.steps)
        local.drift, local.gradients, local.steps = 0.0, 0.0, 0
        return ControlledModel(node.parameters, control)

    def aggregate(self, node: Node, models: dict[int, Any]) -> Tensor:
        controls, mean = node.state(Controls), torch.zeros_like(node.parameters)
        for rank, model in models.items():
            controls.total = controls.total + (model.control - controls.clients.get(rank, 0.0))
            controls.clients[rank] = model.control.clone()
            mean.add_(model.parameters, alpha=1 / len(models))
        return mean
