"""Ringmaster ASGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from ..util.fields import FRACTIONAL
from .restarting import RestartingSGD
from .staleness import ConstantWeight, DropBeyond, StalenessRule


@dataclass(frozen=True, kw_only=True)
class RingmasterSGD(RestartingSGD):
    """Ringmaster ASGD: asynchronous SGD that drops gradients whose delay is R or more.

        Server, if tau < R: x_{k+1} = x_k - lr * g_i(x_{k-tau})

    By default, a worker finishes its gradient even if the delay reaches R, and then receives the
    current x. A dropped gradient causes no step, so it does not add to the delay of others.

    Args:
        delay_threshold: R, in steps. 1 accepts only fresh gradients; None recovers asynchronous
            SGD. The theory uses max(1, ceil(sigma^2 / eps)) for noise variance sigma^2 and a target
            of |grad f|^2 = eps.
        stop_outdated: stop a gradient as soon as its delay reaches R, and restart its
            worker from the current x. Stopped gradients do not count against the budget.
            Use it for simulated baselines; a real worker finishes the gradient and then drops it.

    Roles: worker, server. Messages: Push, Pull, StopGradient.
    Reference: Maranjyan, Tyurin and Richtárik, "Ringmaster ASGD: The First Asynchronous SGD with
    Optimal Time Complexity", ICML 2025, algorithm 4, or 5 with `stop_outdated`.
    """

    delay_threshold: int | None = field(default=16, metadata=FRACTIONAL)

    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        if self.delay_threshold is not None and self.delay_threshold < 1:
            raise ValueError(f"delay_threshold is {self.delay_threshold}; it must be at least 1")
        super().validate(workers)

    def gathers(self, workers: int) -> int:
        return 1  # `GatheringSGD.serve` steps after this many pushes, weighted by `rule_of`.

    def rule_of(self) -> StalenessRule:
        if self.delay_threshold is None:
            return ConstantWeight()
        return DropBeyond(limit=self.delay_threshold - 1)
