"""Decide on batch sizes. These are pure functions, so all ranks reach the same decision.

`Agreement` calls `revise_plan` with all ranks' step times to get new relative speeds, and a
`Divider` turns those into batch sizes. The ranks' busy times only suggest new sizes, because a
loader that works in the background distorts them. The time of the whole step decides whether the
new sizes stay.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ....util.apportion import apportion
from .settings import CannotBalance
from .terms import Kind
from .timing import MAX_SAMPLES, MIN_SAMPLES, SHIFT_FACTOR, Pace, Timing

MIN_SAVED_SECONDS = 0.002
"""The minimum saving per step that justifies a change of batch sizes."""
NOISE_FACTOR = 1.1
"""Speeds count as equal within this factor."""
KEPT_RATIO = 0.98
"""New sizes stay if their steps take less than this fraction of the earlier time."""
FIRST_PAUSE = 64
"""The number of steps without a change after new sizes have failed. Each failure doubles it."""


@dataclass(frozen=True)
class Plan:
    """The division of batches that all ranks have agreed on.

    Args:
        speeds: The proportions in which batches are divided, or None to keep them equal.
        step_seconds: The latest measured time of a whole step.
        earlier_speeds: The speeds before the latest change.
        earlier_seconds: The time of a whole step before that change.
        is_on_probation: Whether that change has yet to prove faster.
        failures: The number of consecutive changes that have not.
        pause: The number of steps until the next change, unless the steps get much slower.
        loss: The kind of loss that the first, equal batches suggest. None until all have read it.
        reads_ahead: False if the sampler of any rank must not be read before a batch is due.
        exchanges: The number of complete exchanges so far.
    """

    speeds: tuple[float, ...] | None = None
    step_seconds: float = math.inf
    earlier_speeds: tuple[float, ...] | None = None
    earlier_seconds: float = math.inf
    is_on_probation: bool = False
    failures: int = 0
    pause: int = 0
    loss: Kind | None = None
    reads_ahead: bool = True
    exchanges: int = 0


@dataclass(frozen=True)
class Divider:
    """Divides the samples of a step among the ranks.

    Args:
        batch_size: The mean number of samples per rank.
        least: The smallest batch that a rank may get.
        most: The largest batch that a rank may get.
        unit: A factor of `batch_size` and of all resulting sizes.
    """

    batch_size: int
    least: int = 1
    most: int | None = None
    unit: int = 1

    def sizes(self, speeds: tuple[float, ...]) -> list[int]:
        """Return each rank's batch size, proportional to its speed."""
        return _divide(self, speeds)

    def sizes_within(self, speeds: tuple[float, ...], limits: Sequence[int]) -> list[int]:
        """Like `sizes`, but give no rank more than its own limit."""
        sizes = self.sizes(speeds)
        while exceeded := [most for size, most in zip(sizes, limits, strict=True) if size > most]:
            sizes = replace(self, most=max(exceeded)).sizes(speeds)
        return sizes


@functools.lru_cache(16)
def _divide(divider: Divider, speeds: tuple[float, ...]) -> list[int]:
    unit = divider.unit
    mean, least = divider.batch_size // unit, math.ceil(divider.least / unit)
    most = math.inf if divider.most is None else divider.most // unit
    if not least < mean < most:
        return [divider.batch_size] * len(speeds)
    return [unit * count for count in apportion(mean * len(speeds), speeds, least, most)]


def revise_plan(plan: Plan, paces: Sequence[Pace], divider: Divider, limits: Sequence[int]) -> Plan:
    """Return the plan, after judging its latest change or trying a new one.

    Args:
        limits: The largest batch for which each rank has memory, at least the equal size.

    Raises:
        CannotBalance: If only those limits keep the batches equal.
    """
    whole = max((pace.whole for pace in paces), key=lambda timing: timing.median)
    plan = replace(plan, step_seconds=whole.median)
    if plan.is_on_probation:
        return _judge(plan, whole)
    if plan.pause > 0 and whole.low < SHIFT_FACTOR * plan.earlier_seconds:
        return plan
    busy = [pace.busy for pace in paces]
    sizes = divider.sizes(plan.speeds or (1.0,) * len(paces))
    speeds = _speeds(sizes, busy)
    new_sizes = divider.sizes_within(speeds, limits)
    if not _promises_gain(sizes, new_sizes, busy):
        if len({*sizes, *new_sizes}) == 1 and _promises_gain(sizes, divider.sizes(speeds), busy):
            raise CannotBalance("the faster ranks may lack the memory for larger ones")
        return plan
    return replace(
        plan,
        speeds=tuple(new_sizes) if len(set(new_sizes)) > 1 else None,
        earlier_speeds=plan.speeds,
        earlier_seconds=whole.median,
        is_on_probation=True,
    )


def _judge(plan: Plan, whole: Timing) -> Plan:
    """Keep the latest change if steps have become faster, undo it if not, or wait to see."""
    target = KEPT_RATIO * plan.earlier_seconds
    # The first steps may only seem faster, since they use batches that were loaded in advance.
    is_faster = whole.high < target and whole.samples >= 2 * MIN_SAMPLES
    is_slower = whole.low > plan.earlier_seconds
    if not (is_faster or is_slower or whole.samples >= MAX_SAMPLES // 2):
        return plan
    if whole.median < target:
        return replace(plan, is_on_probation=False, failures=0, pause=0)
    return replace(
        plan,
        speeds=plan.earlier_speeds,
        is_on_probation=False,
        failures=plan.failures + 1,
        pause=FIRST_PAUSE * 2**plan.failures,
    )


def _speeds(sizes: Sequence[int], busy: Sequence[Timing]) -> tuple[float, ...]:
    """Return each rank's samples per second. Small differences are noise, and are removed."""
    speeds = [size / timing.median for size, timing in zip(sizes, busy, strict=True)]
    typical = statistics.median_high(speeds)
    return tuple(
        typical if 1 / NOISE_FACTOR < speed / typical < NOISE_FACTOR else speed for speed in speeds
    )


def _promises_gain(sizes: Sequence[int], new_sizes: Sequence[int], busy: Sequence[Timing]) -> bool:
    """Return whether the worst case of the new sizes clearly beats the best of the current ones."""
    current = max(timing.low for timing in busy)
    predicted = max(t.high * new / old for t, new, old in zip(busy, new_sizes, sizes, strict=True))
    # Each new size may make `torch.compile` recompile, so a small gain needs more evidence.
    samples = min(timing.samples for timing in busy)
    if samples < MAX_SAMPLES // 2:
        min_gain = 0.2
    else:
        min_gain = 0.04 if len(set(sizes)) > 1 and samples == MAX_SAMPLES else 0.1
    return current - predicted >= max(min_gain * current, MIN_SAVED_SECONDS)
