"""Rules that scale the learning rate by gradient staleness."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field

from ..util.fields import FRACTIONAL
from ..util.inherited_settings import InheritsSettings
from ..util.numeric import convert_numbers


# A dataclass even without fields, so that the command line resolves every subclass's field types.
@dataclass(frozen=True)
class StalenessRule(InheritsSettings, ABC):
    """Base class for learning rate multipliers that depend on the staleness tau.

    tau is the number of optimizer steps since the parameter version used to compute the gradient.
    """

    def __post_init__(self) -> None:
        convert_numbers(self)

    @abstractmethod
    def weight(self, staleness: int, workers: int) -> float:
        """Return a multiplier in [0, 1]. A value of 0 drops the gradient."""

    @property
    def bound(self) -> int | None:
        """The maximum staleness of an applied gradient, or None if unbounded."""
        return None

    def validate(self) -> None:
        """Raise ValueError if the settings are invalid."""


@dataclass(frozen=True, kw_only=True)
class ConstantWeight(StalenessRule):
    """Apply every gradient with the full learning rate."""

    def weight(self, staleness: int, workers: int) -> float:
        return 1.0


@dataclass(frozen=True, kw_only=True)
class InverseStaleness(StalenessRule):
    """Scale the learning rate by 1 / tau, or by 1 if tau = 0.

    Reference: Zhang et al., "Staleness-aware Async-SGD for Distributed Deep Learning", IJCAI 2016.
    """

    def weight(self, staleness: int, workers: int) -> float:
        return 1.0 / max(1, staleness)


@dataclass(frozen=True, kw_only=True)
class DropBeyond(StalenessRule):
    """Drop gradients with tau > limit and apply the rest with the full learning rate.

    Args:
        limit: Maximum staleness to accept. 0 accepts only fresh gradients.
    """

    limit: int = field(default=0, metadata=FRACTIONAL)

    def weight(self, staleness: int, workers: int) -> float:
        return 1.0 if staleness <= self.limit else 0.0

    @property
    def bound(self) -> int | None:
        return self.limit

    def validate(self) -> None:
        if self.limit < 0:
            raise ValueError(f"limit is {self.limit}; it must not be negative")


@dataclass(frozen=True, kw_only=True)
class DelayAdaptive(StalenessRule):
    """Scale the learning rate by threshold / max(threshold, tau).

    Args:
        threshold: Staleness threshold in optimizer steps. Defaults to the number of workers.

    Reference: Mishchenko et al., "Asynchronous SGD Beats Minibatch SGD Under Arbitrary Delays",
    NeurIPS 2022.
    """

    threshold: int | None = field(default=None, metadata=FRACTIONAL)

    def weight(self, staleness: int, workers: int) -> float:
        threshold = workers if self.threshold is None else self.threshold
        return threshold / max(threshold, staleness)

    def validate(self) -> None:
        if self.threshold is not None and self.threshold < 1:
            raise ValueError(f"threshold is {self.threshold}; it must be at least 1")
