"""DiLoCo, and the outer optimizer helpers that its variants share."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..collectives import CompressedVector
from ..core.costs import charge
from ..core.node import Node
from ..tensors.flat_optimizer import OuterOptimizer
from ..util.arguments import require_above_zero, require_momentum
from ..util.fields import FRACTIONAL, OMIT_DEFAULT
from .local_sgd import LocalSGD
from .outer_compression import OuterCompression


def nesterov(node: Node, name: str, start: Tensor, lr: float, momentum: float) -> OuterOptimizer:
    """Return the node's outer optimizer called `name`, creating it on first use.

    Its step is m <- mu m + Delta;  theta <- theta - lr (Delta + mu m), or plain SGD if mu is 0.
    """
    # Disable `foreach`, with which SGD modifies the gradient, so that it would have to be copied.
    return node.outer(
        name, start, torch.optim.SGD, lr=lr, momentum=momentum, nesterov=momentum > 0, foreach=False
    )


def outer_step(outer: OuterOptimizer, change: Tensor, *, is_warmup: bool) -> Tensor:
    """Return the new theta. During warm-up it is theta - Delta, and the momentum stays zero."""
    if not is_warmup:
        return outer.step(change)
    return outer.parameters.sub_(change.to(outer.parameters.device)).to(change.device)


def check_outer_settings(lr: float, momentum: float, warmup: int = 0) -> None:
    """Raise ValueError if the outer learning rate, momentum or warm-up is out of range."""
    require_above_zero("outer_lr", lr)
    require_momentum("outer_momentum", momentum)
    if warmup < 0:
        raise ValueError(f"outer_warmup is {warmup}; it must not be negative")


@dataclass(frozen=True, kw_only=True)
class DiLoCo(OuterCompression, LocalSGD):
    """DiLoCo: H local steps, then an outer Nesterov step on the mean pseudo-gradient.

        After H local steps from theta: Delta = mean_i (theta - x_i)
        Outer step: m <- mu m + Delta;  theta <- theta - eta (Delta + mu m);  x_i <- theta

    eta = 1 and mu = 0 recovers Local SGD, or data-parallel SGD if also H = 1. `compressor`
    compresses each theta - x_i, optionally with `error_feedback`. Muon as the inner optimizer gives
    MuLoCo, whose code applies eta twice with error feedback, so square its value for `outer_lr`.

    Args:
        local_steps: H, the number of local steps per outer step.
        outer_lr: eta, the learning rate of the outer Nesterov SGD.
        outer_momentum: mu, the momentum factor of the outer Nesterov SGD.
        outer_warmup: The number of initial outer steps that only average, with eta = 1, mu = 0.
            This keeps the large early changes out of the momentum.

    Roles: worker. Messages: all-reduce, or CompressedVector.
    Reference: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
    Models", 2023, algorithm 1.
    Differences: the paper uses AdamW as the inner optimizer and H = 500; both are configurable
    here. As in the paper, inner optimizer state is local to each worker and is not reset.
    Evaluation uses the mean over workers, whereas the paper uses theta; the two differ between
    outer steps.
    """

    local_steps: int = 16
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    outer_warmup: int = field(default=0, metadata=OMIT_DEFAULT | FRACTIONAL)

    messages: ClassVar[tuple[type, ...]] = (CompressedVector,)
    supports_replicas: ClassVar[bool] = True
    outer_steps: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"local_steps": 1_000_000}

    def validate(self, workers: int) -> None:
        super().validate(workers)
        check_outer_settings(self.outer_lr, self.outer_momentum, self.outer_warmup)

    async def step(self, node: Node) -> None:
        self._outer_optimizer(node)  # Create it now, so that theta starts at the initial model.
        await super().step(node)

    async def synchronize(self, node: Node) -> None:
        outer = self._outer_optimizer(node)
        change = outer.pseudo_gradient(node.parameters)
        change = await self.outer_mean(node, change, node.layout, None, node.round)
        charge(node, "optimizer")  # Count the outer step in simulated time.
        is_warmup = node.round < self.outer_warmup * self.local_steps
        node.load(outer_step(outer, change, is_warmup=is_warmup))

    def _outer_optimizer(self, node: Node) -> OuterOptimizer:
        return nesterov(node, "theta", node.parameters, self.outer_lr, self.outer_momentum)
