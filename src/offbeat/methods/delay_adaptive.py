"""Delay-adaptive asynchronous SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from ..util.fields import FRACTIONAL
from .gathering import GatheringSGD
from .staleness import DelayAdaptive, DropBeyond, StalenessRule


@dataclass(frozen=True, kw_only=True)
class DelayAdaptiveSGD(GatheringSGD):
    """Delay-adaptive SGD: asynchronous SGD that scales down stale gradients.

        Server, on each gradient: x_{k+1} = x_k - lr * min(1, T / tau) g_i(x_{k-tau})

    With T = n workers and lr = 1/(2 n L), this gives the learning rate min{1/(2 n L), 1/(2 L tau)}
    of the noise-free convergence theorem. The learning rate depends on the delay, not the gradient.

    Args:
        threshold: T, the largest delay in steps that uses the full learning rate. Defaults to the
            number of workers.
        late: For delays above T, "scale" multiplies the learning rate by T / tau and "drop"
            discards the gradient.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Mishchenko et al., "Asynchronous SGD Beats Minibatch SGD Under Arbitrary Delays",
    NeurIPS 2022; Koloskova, Stich and Jaggi, "Sharper Convergence Guarantees for Asynchronous SGD
    for Distributed and Federated Learning", NeurIPS 2022.
    Differences: a dropped gradient causes no step, so it does not add to the delay of other
    gradients. The theory covers plain SGD; momentum and other state come from the inner optimizer.
    """

    threshold: int | None = field(default=None, metadata=FRACTIONAL)
    late: Literal["scale", "drop"] = "scale"

    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.late == "drop" and self.threshold is None:
            raise ValueError('late is "drop"; set threshold to the maximum delay to accept')

    def gathers(self, workers: int) -> int:
        return 1  # `GatheringSGD.serve` steps after this many pushes, weighted by `rule_of`.

    def rule_of(self) -> StalenessRule:
        if self.late == "drop" and self.threshold is not None:
            return DropBeyond(limit=self.threshold)
        return DelayAdaptive(threshold=self.threshold)
