"""Gradient tracking."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..collectives.exchange import send_weighted
from ..core.invariants import Ledger
from ..core.messages import message
from ..core.node import Node
from ..tensors.missing import mark_missing
from .d_psgd import DPSGD


@message
class WeightedPair:
    parameters: Tensor  # (d,): W_ji x_i, from i to j
    tracker: Tensor  # (d,): W_ji y_i


@dataclass
class Tracking:
    """A worker's estimate y of the mean gradient."""

    tracker: Tensor | None = None
    """y (d,). Its sum over all workers and messages in flight equals the sum of all g."""
    gradient: Tensor | None = None
    """g (d,), the worker's latest gradient, which y includes."""
    kept: float = 1.0
    """The fraction of y that has not been sent to neighbors in the current round."""


def _held(node: Node) -> Tensor:
    """Return y - g (d,) for the `ledger`. Its sum over workers, plus y in flight, stays zero."""
    state = node.state(Tracking)
    if state.tracker is None or state.gradient is None:
        return torch.zeros_like(node.parameters)
    return state.kept * state.tracker - state.gradient


def _carried(message: Any) -> Tensor | None:
    return message.tracker if isinstance(message, WeightedPair) else None


@dataclass(frozen=True, kw_only=True)
class GradientTracking(DPSGD):
    """D-PSGD with g_i replaced by y_i, which tracks the mean gradient over all workers.

        Worker i: y_i <- sum_j W_ij y_j + g_i(x_i) - g_i^old;  x_i <- sum_j W_ij x_j - lr * y_i

    Initially y_i = g_i, and the sum of all y always equals the sum of all g. With exact gradients
    and a constant learning rate, all workers converge to the minimum of the mean loss, however
    heterogeneous their local losses are. D-PSGD remains biased in that setting.

    Args:
        topology: Topology with a doubly stochastic mixing matrix W. May be time-varying.

    Roles: worker. Messages: WeightedPair.
    Reference: Nedić, Olshevsky, Shi, "Achieving Geometric Convergence for Distributed Optimization
    over Time-Varying Graphs", SIAM Journal on Optimization 2017 (DIGing).
    Differences: uses stochastic gradients like DSGT (Pu and Nedić 2021), which averages x after the
    step instead of before. W need not be symmetric. Momentum is applied to y on each worker.
    The optimizer's gradient is y, so it skips a parameter only until some worker has used it.
    """

    messages: ClassVar[tuple[type, ...]] = (WeightedPair,)
    ledger: ClassVar[Ledger | None] = Ledger(held=_held, carried=_carried)
    supports_replicas: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        state = node.state(Tracking)
        if state.tracker is None or state.gradient is None:
            # Start y at -0.0, which marks a parameter as unused (see `tensors.missing`).
            state.tracker = mark_missing(torch.empty_like(node.parameters))
            state.gradient = torch.zeros_like(node.parameters)
        peers = node.peers(self.topology)
        send_weighted(node, WeightedPair(node.parameters, state.tracker), peers.out)
        # Scale y only after the gradient, so that a round that restarts sends the same y again.
        state.kept = peers.self_weight
        gradient = await node.gradient()
        state.tracker, state.kept = state.kept * state.tracker, 1.0
        received: list[Tensor] = []
        for peer in peers.into:
            _, pair = await node.recv(WeightedPair, source=peer)
            received.append(pair.parameters)
            state.tracker = state.tracker + pair.tracker
        own_weight = peers.self_weight
        for parameters in received:
            node.mix(scale=own_weight, add=parameters)
            own_weight = 1.0  # Scale this worker's own parameters only once.
        # In this order of operations, a single worker's y is bitwise identical to its g.
        state.tracker = state.tracker - state.gradient + gradient.vector
        # Adding 0.0 turns -0.0 into +0.0, so that the next round's y - g keeps a -0.0 in y.
        state.gradient = gradient.vector + 0.0
        node.apply(state.tracker, taken_at=gradient.version)
