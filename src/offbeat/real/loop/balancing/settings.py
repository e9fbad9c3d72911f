"""The user's choices for balanced batches."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ....core.method import Method

LOSS_REDUCTIONS = ("mean", "sum")


class CannotBalance(Exception):
    """Balancing must be turned off. The message completes "keeps equal batches, because ..."."""


@dataclass(frozen=True, kw_only=True)
class Balance:
    """The arguments of `DistributedOptimizer.balance`, or the options of `offbeat launch`."""

    speeds: tuple[float, ...] | None = None
    max_batch_size: int | None = None
    loss: str | None = None
    is_launched: bool = False
    """Whether these came from `offbeat launch`, so that messages name its flags."""

    def __post_init__(self) -> None:
        if self.speeds is not None and not all(0 < speed < math.inf for speed in self.speeds):
            raise ValueError(f"{self.name('speeds')} is {self.speeds}; each must be positive")
        if self.max_batch_size is not None and self.max_batch_size < 1:
            name = self.name("max_batch_size")
            raise ValueError(f"{name} is {self.max_batch_size}; it must be positive")
        if self.loss not in (None, *LOSS_REDUCTIONS):
            raise ValueError(
                f"{self.name('loss')} is {self.loss!r:.200}; it must be 'mean' or 'sum'"
            )

    def name(self, setting: str = "") -> str:
        """Return the flag or argument name of a setting, or by default of the feature itself."""
        if self.is_launched:
            return f"--balance-{setting.replace('_', '-') or 'batches'}"
        return f"balance({setting}=)" if setting else "optimizer.balance()"

    @property
    def summed_loss_advice(self) -> str:
        """The advice on how to declare that the loss is a sum."""
        return "pass --balance-loss sum" if self.is_launched else "pass loss='sum' to balance()"

    def require_ranks(self, ranks: int) -> None:
        if self.speeds is not None and len(self.speeds) != ranks:
            raise ValueError(
                f"{self.name('speeds')} has {len(self.speeds)} values, but the job has {ranks} "
                "ranks; pass one speed for each rank"
            )


def require_balanceable(method: Method) -> None:
    if method.can_share_batches:
        raise ValueError(
            f"{type(method).__name__} cannot balance batches, because its workers take different "
            "numbers of steps; share batches with --share-batches or optimizer.share(), or use a "
            "method such as AllReduceSGD or DiLoCo"
        )


def averages_every_gradient(method: Method) -> bool:
    """Return whether each step averages the gradients of all ranks, not only within a worker."""
    return method.synchronous and method.family in ("all-reduce", "parameter server")
