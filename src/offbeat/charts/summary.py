"""The statistics over seeds that every table and chart shows."""

from __future__ import annotations

import math
from collections.abc import Iterable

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

    def text(self, form: str) -> str:
        """Return "mean ± deviation" in a format such as ".2f", or the mean of a single seed."""
        spread = "" if math.isnan(self.deviation) else f" ± {self.deviation:{form}}"
        return f"{self.mean:{form}}{spread.removesuffix('%')}"
