"""Asynchronous decentralized parallel SGD."""

from __future__ import annotations

import contextlib
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from ..core.invariants import Ledger
from ..core.messages import message
from ..core.method import Method
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..topology import Ring, Topology
from ..util.fields import OMIT_DEFAULT


@message
class Offer:  # starts an exchange
    parameters: Tensor  # (d,)


@message
class Difference:  # the answer to an Offer
    delta: Tensor  # (d,): what the sender of the Offer adds to its parameters


@dataclass
class Exchange:
    """Whether a worker awaits the answer to its offer, and the offers it deferred meanwhile."""

    under_way: bool = False
    put_off: list[tuple[int, Offer]] = field(default_factory=list[tuple[int, Offer]])


@dataclass
class Overdue:
    """The silent neighbors whose answers a worker still awaits. It is deleted once it is empty."""

    peers: set[int] = field(default_factory=set[int])


@dataclass
class Offers:
    """How many offers a non-blocking worker has made, and the neighbor that has yet to answer."""

    count: int = 0
    awaited: int | None = None


@dataclass(frozen=True, kw_only=True)
class ADPSGD(Method):
    """AD-PSGD: each worker averages with one random neighbor per step, at its own pace.

        Worker i, with neighbor j: x_i, x_j <- (x_i + x_j) / 2;  x_i <- x_i - lr * g_i(xhat_i)

    Averaging overlaps with the gradient computation, which uses an earlier snapshot xhat_i. Workers
    exchange differences: j subtracts delta = (x_j - x_i) / 2 and sends it to i, which adds it. This
    preserves concurrent updates on both workers and the sum of all x.

    Two simultaneous offers would swap x_i and x_j instead of averaging them. A worker with an
    outstanding offer therefore defers offers from higher ranks until it receives its reply. Only
    higher ranks wait for lower ranks, so no graph can deadlock. These waits can form a chain, so
    one slow link can stall all workers.

    In a training loop, a worker stops waiting for a neighbor that is silent for a few seconds. It
    averages with the others until the answer arrives, and then adds it.

    With `blocking=False`, a worker keeps training until its answer arrives, and only then makes
    another offer. Meanwhile, it answers offers at once with half of delta, so two simultaneous
    offers give the exact mean. On slow links, workers average less often, which costs accuracy if
    their data is skewed.

    Args:
        topology: Graph of the workers that can average with each other.
        blocking: Whether each step waits for its exchange.

    Roles: worker, answer (background), collect (if not blocking). Messages: Offer, Difference.
    Reference: Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent",
    ICML 2018, algorithm 1.
    Differences: workers exchange differences instead of values, so the graph need not be bipartite.
    An offer uses the parameters at send time, so two simultaneous blocking offers halve the
    distance between their senders instead of eliminating it. Momentum is local to each worker.
    """

    topology: Topology = field(default_factory=Ring)
    blocking: bool = field(default=True, metadata=OMIT_DEFAULT)

    family: ClassVar[str] = "decentralized"
    synchronous: ClassVar[bool] = False
    background: ClassVar[tuple[str, ...]] = ("answer",)
    messages: ClassVar[tuple[type, ...]] = (Offer, Difference)
    survives_loss: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"topology": Ring()}
    ledger: ClassVar[Ledger | None] = Ledger(
        held=lambda node: node.parameters,
        carried=lambda message: message.delta if isinstance(message, Difference) else None,
    )
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.blocking not in (True, False):
            raise ValueError(f"blocking is {self.blocking!r}; it must be True or False")

    @property
    def _waits_for_messages(self) -> bool:
        return self.blocking  # The last exchanges do not change the mean model.

    def beside(self, node: Node) -> dict[str, Coroutine[Any, Any, None]]:
        roles = super().beside(node)
        return roles if self.blocking else roles | {"collect": self._repeat(node, "_collect")}

    async def step(self, node: Node) -> None:
        if not self.blocking:
            self._offer_if_idle(node)
            node.apply(await node.gradient())
            return
        averaging = node.start(self._average(node))
        gradient = await node.gradient()  # The averaging overlaps with this.
        await averaging
        node.apply(gradient)

    async def _average(self, node: Node) -> None:
        """Average with one random neighbor, then answer the offers deferred meanwhile."""
        neighbours = sorted(node.peers(self.topology).out)
        if Overdue in node.states:
            neighbours = [rank for rank in neighbours if rank not in node.state(Overdue).peers]
        if not neighbours:
            return
        exchange, peer = node.state(Exchange), node.rng.choice(neighbours)
        exchange.under_way = True
        node.send(peer, Offer(node.parameters))
        try:
            _, answer = await node.recv(Difference, source=peer)
            node.mix(add=answer.delta)
        except PeerLost:  # Skip this round's averaging.
            if peer not in node.departed:  # It is only silent, so its answer may still come.
                node.state(Overdue).peers.add(peer)
                node.start(self._add_late_answer(node, peer))
        exchange.under_way = False
        while exchange.put_off:
            self._accept(node, *exchange.put_off.pop(0))

    async def _add_late_answer(self, node: Node, peer: int) -> None:
        """Keep waiting for a silent neighbor, which may have applied its half of the exchange."""
        with contextlib.suppress(PeerLost):
            _, answer = await node.recv(Difference, source=peer)
            node.mix(add=answer.delta)
        node.state(Overdue).peers.remove(peer)
        if not node.state(Overdue).peers:
            del node.states[Overdue]

    def _offer_if_idle(self, node: Node) -> None:
        """Make an offer to one random neighbor, unless the previous offer is unanswered."""
        offers = node.state(Offers)
        if offers.awaited is not None:
            return
        neighbours = sorted(node.peers(self.topology, exchange=offers.count).out)
        offers.count += 1
        if neighbours:
            offers.awaited = node.rng.choice(neighbours)
            node.send(offers.awaited, Offer(node.parameters))

    async def _collect(self, node: Node) -> None:
        """Add the answer to a non-blocking offer, or stop expecting it if its sender is lost."""
        try:
            peer, answer = await node.recv(Difference, departures=True)
            node.mix(add=answer.delta)
        except PeerLost as lost:  # If several peers depart at once, this names only the first.
            peer = lost.peer
        offers = node.state(Offers)
        if offers.awaited == peer or offers.awaited in node.departed:
            offers.awaited = None

    async def answer(self, node: Node) -> None:
        """Accept a neighbor's offer, or defer it. This runs in the background, beside `step`."""
        peer, offer = await node.recv(Offer)
        exchange = node.state(Exchange)
        if exchange.under_way and peer > node.rank:
            exchange.put_off.append((peer, offer))
        else:
            self._accept(node, peer, offer)

    def _accept(self, node: Node, peer: int, offer: Offer) -> None:
        """Move toward the offered parameters, and send the peer the opposite change."""
        delta = (node.parameters - offer.parameters) / 2
        if not self.blocking and node.state(Offers).awaited is not None:
            delta /= 2  # Otherwise, offers that cross or form a cycle would swap parameters.
        node.mix(add=-delta)
        node.send(peer, Difference(delta))
