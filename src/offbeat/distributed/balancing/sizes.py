"""Decide on batch sizes. These are pure functions, so all ranks reach the same decision.

`Agreement` calls `revise_plan` with all ranks' step times to get new relative speeds, and `divide`
turns those into batch sizes. `least` and `most` are the smallest and the largest batch that a rank
may get.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from ...util.apportion import apportion

MIN_STEPS, MAX_STEPS = 4, 32
"""The minimum and maximum number of recent steps from which a rank's speed is estimated."""
MIN_SAVED_SECONDS = 0.002
"""The minimum saving per step that justifies a change of batch sizes."""
NOISE_FACTOR = 1.1
"""Speeds or times count as equal within this factor."""


@dataclass(frozen=True)
class Timing:
    """The median of a rank's seconds per batch, with a confidence interval."""

    low: float
    median: float
    high: float
    steps: int

    @classmethod
    def of(cls, seconds: Collection[float]) -> Timing | None:
        """Summarize step times, if there are enough. The median ignores stalls and validation."""
        if (count := len(seconds)) < MIN_STEPS:
            return None
        # Trim this many values from each end. The rest bound the median with about 80% confidence.
        ordered, trimmed = sorted(seconds), int(count / 2 - 0.65 * math.sqrt(count))
        return cls(ordered[trimmed], ordered[count // 2], ordered[-1 - trimmed], count)


@dataclass(frozen=True)
class Plan:
    """The division of batches that all ranks have agreed on.

    Args:
        speeds: The proportions in which batches are divided, or None to keep them equal.
        equal_seconds: The slowest rank's step time with equal batches. It is reset to None once
            measurements show that the new sizes have changed that time.
        reads_ahead: False if the sampler of any rank must not be read before a batch is due.
        exchanges: The number of complete exchanges so far.
    """

    speeds: tuple[float, ...] | None = None
    equal_seconds: float | None = None
    reads_ahead: bool = True
    exchanges: int = 0


class CannotBalance(Exception):
    """Balancing must be turned off. The message completes "keeps equal batches, because ..."."""


@functools.lru_cache(16)
def divide(batch_size: int, speeds: tuple[float, ...], least: int, most: int | None) -> list[int]:
    """Return each rank's batch size, proportional to its speed, with a mean of `batch_size`."""
    if not least < batch_size < (most or math.inf):
        return [batch_size] * len(speeds)
    return apportion(batch_size * len(speeds), speeds, least, most or math.inf)


def revise_plan(
    plan: Plan, timings: Sequence[Timing], batch_size: int, least: int, most: int | None
) -> Plan:
    """Return the plan, with new speeds if even a pessimistic estimate saves enough time.

    Raises:
        CannotBalance: If the slowest rank is as slow as it was with equal batches.
    """
    sizes = divide(batch_size, plan.speeds or (1.0,) * len(timings), least, most)
    slowest = max(range(len(timings)), key=lambda rank: timings[rank].median)
    plan = _check_first_change(plan, slowest, timings[slowest], sizes[slowest], batch_size)
    measured_speeds = [size / timing.median for size, timing in zip(sizes, timings, strict=True)]
    typical_speed = statistics.median_high(measured_speeds)
    # Treat speeds close to the typical one as equal, because such differences are noise.
    speeds = tuple(
        typical_speed if 1 / NOISE_FACTOR < speed / typical_speed < NOISE_FACTOR else speed
        for speed in measured_speeds
    )
    new_sizes = divide(batch_size, speeds, least, most)
    # Compare the best case of the current sizes with the worst case of the new ones.
    current_seconds = max(timing.low for timing in timings)
    predicted_seconds = max(
        t.high * new / old for t, new, old in zip(timings, new_sizes, sizes, strict=True)
    )
    min_gain = _min_gain(plan, min(timing.steps for timing in timings))
    if current_seconds - predicted_seconds < max(min_gain * current_seconds, MIN_SAVED_SECONDS):
        return plan
    if len(set(new_sizes)) == 1:
        return replace(plan, speeds=None, equal_seconds=None)
    equal_seconds = timings[slowest].median if plan.speeds is None else plan.equal_seconds
    return replace(plan, speeds=speeds, equal_seconds=equal_seconds)


def _check_first_change(
    plan: Plan, slowest: int, timing: Timing, size: int, batch_size: int
) -> Plan:
    """Raise CannotBalance if a much smaller batch has not changed the slowest rank's step time.

    Return the plan, without `equal_seconds` once that time has clearly changed, to end this check.
    """
    if plan.equal_seconds is None:
        return plan
    low_ratio, high_ratio = timing.low / plan.equal_seconds, timing.high / plan.equal_seconds
    is_unchanged = low_ratio > 1 / NOISE_FACTOR and high_ratio < NOISE_FACTOR
    if is_unchanged and size <= 0.75 * batch_size:
        raise CannotBalance(
            f"rank {slowest} is as slow with {size} samples as with {batch_size}; "
            "an asynchronous method with shared batches would not wait for it"
        )
    has_changed = high_ratio <= 1 / NOISE_FACTOR or low_ratio >= NOISE_FACTOR
    return replace(plan, equal_seconds=None) if has_changed else plan


def _min_gain(plan: Plan, timed_steps: int) -> float:
    """Return the fraction of the step time that new sizes must save."""
    # Each new size may make `torch.compile` recompile, so a small gain needs more evidence.
    if timed_steps < MAX_STEPS // 2:
        return 0.2
    return 0.04 if plan.speeds and timed_steps == MAX_STEPS else 0.1
