"""RelaySGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from ..core.messages import message
from ..core.method import Method
from ..core.node import Node
from ..topology import Topology, Tree
from ..util.fields import OMIT_DEFAULT


@message
class Relay:
    models: Tensor  # (d,): sum of the models from the sender's side of the edge
    count: int  # the number of models in that sum


@dataclass
class Relays:
    """The latest message from each neighbor."""

    of: dict[int, Relay] = field(default_factory=dict[int, Relay])


@dataclass
class Padding:
    initial: Tensor | None = None
    """The initial model (d,), which stands in for missing ones until all have arrived."""


@dataclass(frozen=True, kw_only=True)
class RelaySGD(Method):
    """RelaySGD: models are relayed along a tree, so every worker averages them uniformly.

        Each step: x_i <- x_i - lr * g_i(x_i)
        Send to each neighbor j: m_ij = x_i + sum_{k!=j} m_ki^old
        Then: x_i <- (x_i + sum_j m_ji) / n

    A model d hops away arrives d - 1 rounds late. Until all models have arrived, n is the number
    that have.

    Args:
        topology: A static tree. Its weights are ignored.
        padding: Whether to substitute the initial model for models that have not arrived, as the
            authors' code does by default. Both rules agree once all models have arrived.

    Roles: worker. Messages: Relay.
    Reference: Vogels et al., "RelaySum for Decentralized Deep Learning on Heterogeneous Data",
    NeurIPS 2021 (RelaySGD).
    Differences: momentum is local to each worker.
    """

    topology: Topology = field(default_factory=Tree)
    padding: bool = field(default=False, metadata=OMIT_DEFAULT)

    family: ClassVar[str] = "decentralized"
    messages: ClassVar[tuple[type, ...]] = (Relay,)
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"topology": Tree()}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        edges = set(self.topology.graph(workers).edges)
        both_ways = all((j, i) in edges for i, j in edges)
        if self.topology.period(workers) != 1 or not both_ways or len(edges) != 2 * (workers - 1):
            raise ValueError(
                f"RelaySGD needs a tree, but {type(self.topology).__name__} with {workers} "
                "workers is not a tree; use Tree, Line, Star or a Graph with n - 1 undirected "
                "edges"
            )

    async def step(self, node: Node) -> None:
        received = node.state(Relays).of
        if self.padding and not received:  # This is the first step, or the first after a restart.
            node.state(Padding).initial = node.parameters.clone()
        gradient = await node.gradient()
        node.apply(gradient)
        peers = node.peers(self.topology).into
        for peer in peers:  # Relay this model plus the other neighbors' latest messages.
            others = [received[other] for other in peers if other != peer and other in received]
            models = sum((relay.models for relay in others), start=node.parameters)
            node.send(peer, Relay(models, 1 + sum(relay.count for relay in others)))
        for peer in peers:
            _, received[peer] = await node.recv(Relay, source=peer)
        for peer in peers:
            node.mix(add=received[peer].models)
        count = 1 + sum(received[peer].count for peer in peers)
        if self.padding and (initial := node.state(Padding).initial) is not None:
            # Count the initial model once for each model that has not arrived yet.
            missing, count = len(node.workers) - count, len(node.workers)
            if missing:
                node.mix(add=missing * initial)
            else:
                node.state(Padding).initial = None
        node.mix(scale=1 / count)

    def restart(self, node: Node, x: Tensor) -> None:
        node.load(x)
        # Drop the old messages, which would bring back the models from before the restart.
        node.state(Relays).of.clear()
