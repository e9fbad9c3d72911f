"""The statistics over seeds that every table and chart shows."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence

import numpy as np


class Summary:
    """The values of one quantity, one per seed.

    Attributes:
        mean: not finite if any value is not, and NaN without values.
        deviation: the sample standard deviation, or NaN with fewer than two values.
    """

    def __init__(self, values: Iterable[float]) -> None:
        self.values = list(values)
        self.mean = float(self.values[0]) if self.values else math.nan
        self.deviation = math.nan
        if len(self.values) > 1:
            with np.errstate(invalid="ignore", over="ignore"):  # Diverged runs overflow.
                self.mean = float(np.mean(self.values))
                self.deviation = float(np.std(self.values, ddof=1))

    @property
    def finite(self) -> Summary:
        """The summary of the seeds that have a finite value."""
        values = list(filter(math.isfinite, self.values))
        return self if len(values) == len(self.values) else Summary(values)

    def out_of(self, seeds: int) -> Summary:
        """Keep only the mean if some of the `seeds` failed. The others understate the deviation."""
        return self if len(self.values) == seeds else Summary([self.mean])

    def text(self, form: str) -> str:
        """Return "mean ± deviation" in a format such as ".2f", or the mean of a single seed."""
        spread = "" if math.isnan(self.deviation) else f" ± {self.deviation:{form}}"
        return f"{self.mean:{form}}{spread.removesuffix('%')}"


def format_alike(summaries: Sequence[Summary], digits: int) -> list[str]:
    """Format the values of one quantity with equally many decimals, unless they differ widely.

    Their median gets `digits` significant digits, and one more if that reveals a deviation.
    """
    typical = statistics.median(
        [abs(s.mean) for s in summaries if 1e-4 <= abs(s.mean) < 1e6] or [1]
    )

    def decimals(size: float) -> int:
        return max(0, digits - 1 - math.floor(math.log10(size)))

    half_unit = 0.5 * 10.0 ** -decimals(typical)
    extra = any(half_unit / 10 <= each.deviation < half_unit for each in summaries)

    def text(summary: Summary) -> str:
        size = abs(summary.mean)
        if size and not 1e-4 <= size < 1e6:
            return summary.text(".3g")
        # A value that is over 100 times larger or smaller than the median needs other decimals.
        reference = min(max(typical, size / 100), 100 * size or typical)
        return summary.text(f",.{decimals(reference) + extra}f")

    return list(map(text, summaries))
