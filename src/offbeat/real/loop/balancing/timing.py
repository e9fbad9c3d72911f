"""Measure a rank's steps under the current batch sizes."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass

MIN_SAMPLES, MAX_SAMPLES = 4, 32
"""The minimum and maximum number of recent measurements from which a time is estimated."""
SHIFT_FACTOR = 1.3
"""A time has changed for good if `MIN_SAMPLES` measurements in a row differ by this factor."""


@dataclass(frozen=True)
class Timing:
    """The median of a rank's seconds per batch, with a confidence interval."""

    low: float
    median: float
    high: float
    samples: int

    @classmethod
    def of(cls, seconds: Collection[float]) -> Timing:
        """Summarize measurements. The median ignores stalls and validation."""
        # Trim this many values from each end. The rest bound the median with about 80% confidence.
        count = len(seconds)
        ordered, trimmed = sorted(seconds), int(count / 2 - 0.65 * math.sqrt(count))
        return cls(ordered[trimmed], ordered[count // 2], ordered[-1 - trimmed], count)


@dataclass(frozen=True)
class Pace:
    """The time of a rank's steps without its waits for other ranks, and that of whole steps."""

    busy: Timing
    whole: Timing


class StepTimes:
    """A rank's latest measurements. Each is the mean over `window` consecutive batches."""

    def __init__(self) -> None:
        self.window = 1
        """The number of the loader's workers, which tend to deliver their batches together."""
        self._samples = deque[tuple[float, float]](maxlen=MAX_SAMPLES)
        self._batches, self._busy, self._whole = 0, 0.0, 0.0
        """The totals of the current window."""

    def add(self, busy: float, whole: float, *, is_new_batch: bool) -> None:
        """Record the seconds up to the end of a backward pass. A batch may have several."""
        if is_new_batch and self._batches >= self.window:
            self._samples.append((self._busy / self._batches, self._whole / self._batches))
            self._batches, self._busy, self._whole = 0, 0.0, 0.0
            self._forget_earlier_speed()
        self._batches += is_new_batch
        self._busy += busy
        self._whole += whole

    def _forget_earlier_speed(self) -> None:
        """Drop the older measurements after a shift, which the median would follow only slowly."""
        seconds = [busy for busy, _ in self._samples]
        earlier, latest = seconds[:-MIN_SAMPLES], seconds[-MIN_SAMPLES:]
        if len(earlier) >= MIN_SAMPLES:
            usual = statistics.median(earlier)
            if min(latest) > usual * SHIFT_FACTOR or max(latest) < usual / SHIFT_FACTOR:
                for _ in earlier:
                    self._samples.popleft()

    def pace(self) -> Pace | None:
        """Summarize the measurements, if there are enough."""
        samples = list(self._samples)  # A prefetching thread may call this.
        if len(samples) < MIN_SAMPLES:
            return None
        busy, whole = zip(*samples, strict=True)
        return Pace(Timing.of(busy), Timing.of(whole))

    def clear(self) -> None:
        self._samples.clear()
        self._batches, self._busy, self._whole = 0, 0.0, 0.0
