"""Learning rate schedules, as functions of the number of samples applied.

A schedule may give its lengths in epochs or leave them to the budget. Before training, `in_samples`
converts them to samples. Each node then multiplies its learning rates by `factor`.
"""

from __future__ import annotations

import functools
import math
import pkgutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NewType, Self

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .util.fields import FRACTIONAL, OMIT_DEFAULT
from .util.inherited_settings import InheritsSettings
from .util.numeric import convert_numbers
from .util.plain_classes import rebuild

SCHEDULER_ADVICE = (
    "for a torch scheduler, pass "
    'schedule=TorchSchedule(partial(CosineAnnealingLR, T_max=100), every="epoch")'
)
_SchedulerFactory = Callable[[Optimizer], LRScheduler]
if not TYPE_CHECKING:
    # jsonargparse would wrap a callable in a way that cannot be saved, so it gets plain data.
    _SchedulerFactory = NewType("_SchedulerFactory", dict[str, Any])


class Schedule(InheritsSettings, ABC):
    """A learning rate multiplier. Counting samples makes it comparable across methods."""

    @abstractmethod
    def factor(self, samples: int) -> float:
        """Return the multiplier of the base learning rates after `samples` samples."""

    def in_samples(self, epoch_size: int, budget: int | None) -> Self:
        """Return this schedule with all lengths in samples, given those of an epoch and the run."""
        return self


@dataclass(frozen=True, kw_only=True)
class _WithWarmup(Schedule):
    """A schedule that starts with a linear warm-up from 0.

    Args:
        warmup: length of the warm-up in samples.
        warmup_epochs: length of the warm-up in epochs, instead of `warmup`.
    """

    warmup: int = field(default=0, metadata=OMIT_DEFAULT | FRACTIONAL)
    warmup_epochs: float = field(default=0.0, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        convert_numbers(self, "schedule: ")
        _require_length("warmup", self.warmup)
        _require_length("warmup_epochs", self.warmup_epochs)
        if self.warmup and self.warmup_epochs:
            raise ValueError("schedule: set either warmup or warmup_epochs, not both")

    def factor(self, samples: int) -> float:
        if self.warmup_epochs:
            raise _not_in_samples_error("warmup")
        return samples / self.warmup if samples < self.warmup else self._after_warmup(samples)

    @abstractmethod
    def _after_warmup(self, samples: int) -> float: ...

    def in_samples(self, epoch_size: int, budget: int | None) -> Self:
        if not self.warmup_epochs:
            return self
        return rebuild(self, warmup=round(self.warmup_epochs * epoch_size), warmup_epochs=0.0)


@dataclass(frozen=True, kw_only=True)
class Constant(_WithWarmup):
    """A constant learning rate, after an optional linear warm-up."""

    def _after_warmup(self, samples: int) -> float:
        return 1.0


@dataclass(frozen=True, kw_only=True)
class _Decay(_WithWarmup):
    """A schedule that decays to 0.

    Args:
        warmup: length of the warm-up in samples.
        total: length in samples, including the warm-up. Default: the budget.
        epochs: length in epochs, instead of `total`.
    """

    warmup: int = field(default=0, metadata=FRACTIONAL)
    total: int | None = field(default=None, metadata=FRACTIONAL)
    epochs: float | None = field(default=None, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        convert_numbers(self, "schedule: ")
        if self.total is not None and not 0 <= self.warmup < self.total:
            raise ValueError(
                f"schedule: warmup {self.warmup} must be at least 0 and below total {self.total}"
            )
        super().__post_init__()
        if self.epochs is not None:
            if self.total is not None:
                raise ValueError("schedule: set either total or epochs, not both")
            if not self.warmup_epochs < self.epochs < math.inf:
                raise ValueError(
                    f"schedule: epochs is {self.epochs:g}; it must be finite and above "
                    f"warmup_epochs {self.warmup_epochs:g}"
                )

    def in_samples(self, epoch_size: int, budget: int | None) -> Self:
        if self.epochs is not None:
            total = round(self.epochs * epoch_size)
        else:
            total = self.total or _require_budget(budget, "total")
        return rebuild(super().in_samples(epoch_size, budget), total=total, epochs=None)

    def _progress(self, samples: int) -> float:
        if self.total is None:
            raise _not_in_samples_error("total")
        return min(1.0, (samples - self.warmup) / (self.total - self.warmup))


@dataclass(frozen=True, kw_only=True)
class Cosine(_Decay):
    """Linear warm-up, then cosine decay to 0 at `total` samples, `epochs` or the budget."""

    def _after_warmup(self, samples: int) -> float:
        return (1 + math.cos(math.pi * self._progress(samples))) / 2


@dataclass(frozen=True, kw_only=True)
class Polynomial(_Decay):
    """Linear warm-up, then (1 - progress)^power until `total` samples, `epochs` or the budget.

    Args:
        power: the exponent. LARS uses 2 and LAMB uses 1.
    """

    power: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.power > 0:
            raise ValueError(f"schedule: power is {self.power:g}; it must be positive")

    def _after_warmup(self, samples: int) -> float:
        return (1 - self._progress(samples)) ** self.power


@dataclass(frozen=True, kw_only=True)
class Steps(_WithWarmup):
    """Multiplies the learning rate by `gamma` at each milestone.

    Args:
        milestones: in samples. Default: 50% and 75% of the budget.
        epochs: the milestones in epochs, instead of `milestones`.
        gamma: the decay factor.
    """

    milestones: tuple[int, ...] | None = field(default=None, metadata=FRACTIONAL)
    epochs: tuple[float, ...] | None = field(default=None, metadata=OMIT_DEFAULT)
    gamma: float = 0.1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.milestones is not None and self.epochs is not None:
            raise ValueError("schedule: set either milestones or epochs, not both")
        for epoch in self.epochs or ():
            _require_length("epochs", epoch)

    def in_samples(self, epoch_size: int, budget: int | None) -> Self:
        milestones = self.milestones
        if self.epochs is not None:
            milestones = tuple(round(epoch * epoch_size) for epoch in self.epochs)
        elif milestones is None:
            total = _require_budget(budget, "milestones")
            milestones = (total // 2, 3 * total // 4)
        return rebuild(super().in_samples(epoch_size, budget), milestones=milestones, epochs=None)

    def _after_warmup(self, samples: int) -> float:
        if self.milestones is None:
            raise _not_in_samples_error("milestones")
        return self.gamma ** sum(samples >= milestone for milestone in self.milestones)


@dataclass(frozen=True, kw_only=True)
class XuSchedule(Schedule):
    """(1 + decay t)^-power after t samples: for averaged SGD, such as `offbeat.optim.polyak`.

    The paper's gamma_t = gamma_0 (1 + a gamma_0 t)^-c takes one sample per step: decay is a gamma_0
    (divided by the batch size to count steps instead), and c is `power`. Iterate averaging
    needs a learning rate that decays more slowly than 1/t: c between 1/2 and 1.

    Reference: Xu, "Towards optimal one pass large scale learning with averaged stochastic gradient
    descent", 2011.
    """

    decay: float
    power: float = 0.75

    def __post_init__(self) -> None:
        convert_numbers(self, "schedule: ")
        for name in ("decay", "power"):
            if not getattr(self, name) >= 0:
                raise ValueError(
                    f"schedule: {name} is {getattr(self, name):g}; it must not be negative"
                )

    def factor(self, samples: int) -> float:
        return (1 + self.decay * samples) ** -self.power


@dataclass(frozen=True)
class TorchSchedule(Schedule):
    """The learning rates of a scheduler from `torch.optim.lr_scheduler`.

        TorchSchedule(functools.partial(CosineAnnealingLR, T_max=100), every="epoch")

    Before training, the scheduler is stepped on a stand-in optimizer with the run's learning
    rates. It must scale them all by one factor, and cannot read a metric or cycle the momentum.
    Beyond its `total_steps`, if it has any, the last learning rate stays.

    Args:
        factory: a scheduler class with its arguments bound by `functools.partial`, or any function
            from an optimizer to a scheduler.
        every: when the scheduler is stepped: after each "epoch", or after each "step", which is
            one minibatch from every worker.
    """

    factory: _SchedulerFactory
    every: Literal["epoch", "step"]

    def __post_init__(self) -> None:
        if isinstance(self.factory, dict):
            object.__setattr__(self, "factory", _bound_factory(self.factory))
        if not callable(self.factory):
            kind = type(self.factory).__name__
            raise ValueError(f"schedule: factory is an instance of {kind}; {SCHEDULER_ADVICE}")
        if self.every not in ("epoch", "step"):
            raise ValueError(f"schedule: every is {self.every!r:.200}; choose epoch or step")

    def factor(self, samples: int) -> float:
        raise ValueError(
            "schedule: a TorchSchedule has factors only in a run, since they depend on the "
            'optimizer; to record them, pass track=["lr"]'
        )


def _bound_factory(config: dict[str, Any]) -> Callable[..., Any]:
    """Return the factory that a config file's `class_path` and `init_args` describe."""
    arguments = dict(config.get("init_args", {}))
    for name in ("lr_lambda", "scale_fn"):  # PyTorch's schedulers take functions as these.
        if isinstance(arguments.get(name), str):
            arguments[name] = pkgutil.resolve_name(arguments[name])
    return functools.partial(pkgutil.resolve_name(config["class_path"]), **arguments)


def _require_length(name: str, value: float) -> None:
    if not 0 <= value < math.inf:
        raise ValueError(f"schedule: {name} is {value:g}; it must be finite and not negative")


def _require_budget(budget: int | None, name: str) -> int:
    if budget is None:
        raise ValueError(
            f"schedule: a budget in seconds gives no length; set schedule.{name} or schedule.epochs"
        )
    return budget


def _not_in_samples_error(name: str) -> ValueError:
    return ValueError(f"schedule: outside a run, set {name} in samples or call in_samples() first")
