"""Rennala SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from .restarting import RestartingSGD
from .staleness import DropBeyond, StalenessRule


@dataclass(frozen=True, kw_only=True)
class RennalaSGD(RestartingSGD):
    """Rennala SGD: each step uses the first S gradients computed at the current parameters.

        Server: x_{k+1} = x_k - (lr / S) sum_{s=1}^S g_s(x_k)

    Fast workers can contribute several gradients to a step. A stale gradient is dropped, and its
    worker continues from the current x. Every step therefore uses an unbiased minibatch gradient
    with zero staleness and never waits for a straggler.

    With S = n equally fast workers, each step is a synchronous minibatch step, but only the first
    uses the same minibatches as SyncSGD. All workers except the last to finish have already started
    another gradient, which is dropped. A step can therefore take twice as long and include two
    gradients from one worker, unless `stop_outdated` is set.

    Args:
        gradients: S, the number of gradients per step. Defaults to the number of workers. The
            theory uses max(1, ceil(sigma^2 / eps)) for noise variance sigma^2 and a target of |grad
            f|^2 = eps.
        stop_outdated: after each step, stop every gradient in progress, and restart its
            worker from the current x. Stopped gradients do not count against the budget.
            Use it for simulated baselines; a real worker finishes the gradient and then drops it.

    Roles: worker, server. Messages: Push, Pull, StopGradient.
    Reference: Tyurin and Richtárik, "Optimal Time Complexities of Parallel Stochastic Optimization
    Methods Under a Fixed Computation Model", NeurIPS 2023.
    Differences: with multiple servers, each drops and counts gradients for its shard independently.
    """

    gradients: int | None = None

    serial: ClassVar[dict[str, Any] | None] = {"gradients": 1, "servers": 1}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.gradients is not None and self.gradients < 1:
            raise ValueError(f"gradients is {self.gradients}; it must be at least 1")

    def gathers(self, workers: int) -> int:
        # `GatheringSGD.serve` steps after this many pushes, weighted by `rule_of`.
        return workers if self.gradients is None else self.gradients

    def rule_of(self) -> StalenessRule:
        return DropBeyond(limit=0)
