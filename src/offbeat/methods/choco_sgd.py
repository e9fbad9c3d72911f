"""CHOCO-SGD: gossip with compressed differences."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..compression import Compressed, Compressor, TopK, compress, decompress
from ..core.method import Method
from ..core.node import Node
from ..topology import Ring, Topology, neighbors
from ..topology.mixing import require_doubly_stochastic_round


@dataclass
class Copies:
    """The public copies xhat (d,) of this worker and of each neighbor, by rank."""

    of: dict[int, Tensor] = field(default_factory=dict[int, Tensor])


@dataclass(frozen=True, kw_only=True)
class ChocoSGD(Method):
    """CHOCO-SGD: a local step, then gossip on public copies updated by compressed differences.

        Each step: x_i <- x_i - lr * g_i(x_i)
        For i and its neighbors j: xhat_j <- xhat_j + Q(x_j - xhat_j)
        Gossip: x_i <- x_i + gamma sum_j W_ij (xhat_j - xhat_i)

    Each worker sends Q(x_i - xhat_i) to its neighbors, so they all store the same copy xhat_i. As
    x_i converges, the differences and the compression error vanish. Gossip preserves the sum of all
    x_i for any Q. A worker that joined late would lack the public copies, so all workers must be
    present for the whole run. A simulation holds one such copy for each edge and direction.

    `Identity` with gamma = 1 gives x <- W (x - lr * g(x)), which is SGP on the same topology. It
    gossips after the step, whereas D-PSGD computes x <- W x - lr * g(x).

    Args:
        topology: Static topology with a symmetric, doubly stochastic mixing matrix W.
        compressor: Q, a contractive compressor.
        gamma: Consensus step size in (0, 1]. Use smaller values with stronger compression.

    Roles: worker. Messages: Compressed.
    Reference: Koloskova et al., "Decentralized Stochastic Optimization and Gossip Algorithms with
    Compressed Communication", ICML 2019, algorithm 2.
    Differences: xhat starts at 0. The authors' code initializes it to x and mixes with the xhat
    of the previous round. The inner optimizer state, such as momentum, is local to each worker.
    """

    topology: Topology = field(default_factory=Ring)
    compressor: Compressor = field(default_factory=lambda: TopK(fraction=0.1))
    gamma: float = 0.2

    family: ClassVar[str] = "decentralized"
    messages: ClassVar[tuple[type, ...]] = (Compressed,)
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"topology": Ring()}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if not 0 < self.gamma <= 1:
            raise ValueError(f"gamma is {self.gamma:g}; it must be above 0 and at most 1")
        if not self.compressor.contracts:
            raise ValueError(
                f"CHOCO-SGD requires a contractive compressor, but got {self.compressor}; the "
                "public copies would not converge"
            )
        name = type(self.topology).__name__
        if self.topology.period(workers) != 1:
            raise ValueError(
                f"CHOCO-SGD requires a static topology, but {name} is time-varying; neighbours "
                "would miss updates to the public copies"
            )
        try:
            require_doubly_stochastic_round(self.topology, workers)
        except ValueError as error:
            raise ValueError(
                f"CHOCO-SGD cannot use {name} with {workers} workers: {error}"
            ) from error
        out = [neighbors(self.topology, workers, rank, 0).out for rank in range(workers)]
        if any(abs(out[i][j] - out[j].get(i, 0)) > 1e-9 for i in range(workers) for j in out[i]):
            raise ValueError(
                f"CHOCO-SGD requires symmetric weights, but {name} with {workers} workers is "
                "asymmetric; use MetropolisHastings(topology=...) with an undirected topology"
            )

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)
        peers, copies = node.peers(self.topology), node.state(Copies).of
        for rank in (node.rank, *peers.into):
            copies.setdefault(rank, torch.zeros_like(node.parameters))
        difference = node.parameters - copies[node.rank]
        sent = compress(node, self.compressor, difference, node.layout)
        for peer in peers.out:
            node.send(peer, sent)
        copies[node.rank] += decompress(node, self.compressor, sent, node.layout)
        gossip = torch.zeros_like(node.parameters)
        for peer in peers.into:
            _, received = await node.recv(Compressed, source=peer)
            copies[peer] += decompress(node, self.compressor, received, node.layout)
            gossip += peers.out[peer] * (copies[peer] - copies[node.rank])  # W is symmetric.
        node.mix(add=self.gamma * gossip)
