"""Staleness-aware asynchronous SGD under the n-softsync protocol."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from ..util.fields import FRACTIONAL
from .gathering import GatheringSGD
from .staleness import InverseStaleness, StalenessRule


@dataclass(frozen=True, kw_only=True)
class SoftsyncSGD(GatheringSGD):
    """n-softsync: the server averages several gradients, each weighted by its staleness.

        Server, over c = floor(lambda / n) pushes: x <- x - (lr / c) sum_i g_i / max(1, tau_i)

    lambda is the number of workers. The c gradients can come from any workers, and no worker waits.
    Mean staleness is about n. `rule` replaces the weight 1 / max(1, tau).

    Args:
        splitting: n, between 1 (lambda gradients per step) and the number of workers (one gradient
            per step). The number of gradients per step is rounded down.
        rule: Learning rate multiplier as a function of staleness.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Zhang et al., "Staleness-aware Async-SGD for Distributed Deep Learning", IJCAI 2016.
    Differences: for inner optimizers other than SGD, the step uses the weighted average of the
    gradients, and the mean weight scales the learning rate.
    """

    splitting: int = field(default=1, metadata=FRACTIONAL)
    rule: StalenessRule = field(default_factory=InverseStaleness)

    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if not 1 <= self.splitting <= workers:
            raise ValueError(
                f"splitting is {self.splitting}; it must be from 1 to the number of workers, "
                f"{workers}"
            )

    def gathers(self, workers: int) -> int:
        # `GatheringSGD.serve` steps after this many pushes, weighted by `rule_of`.
        return workers // self.splitting

    def rule_of(self) -> StalenessRule:
        return self.rule
