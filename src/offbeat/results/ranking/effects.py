"""Estimate an effect and its confidence interval from one difference per seed.

A run that diverged or missed its target makes its difference infinite. Such seeds count for or
against the effect by their sign, so that a few of them cannot hide what the others show.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

import numpy as np
import scipy  # It loads `stats`, which is slow to import, on first use.
from numpy.typing import NDArray

CONFIDENCE = 0.95
"""The confidence of each bound. The interval between both bounds therefore covers 90%."""
POWER = 0.8
"""The probability of detecting an effect, for which `seeds_to_separate` plans."""
MIN_SEEDS = 3
TIE_TOLERANCE = 1e-5
"""Final values tie if their relative difference is below this, as rounding errors are."""
MAX_TRIMMED_FRACTION = 0.25
"""The largest fraction of seeds trimmed from each end. Beyond it, the effect is a median."""
_SIGN_TEST_SEEDS = math.ceil(-math.log2(1 - CONFIDENCE))
"""The fewest seeds with which a sign test is significant, if they all agree."""

Values = NDArray[np.float64]


@dataclass(frozen=True)
class Effect:
    """An estimate with its interval, which is unbounded where the data does not limit it.

    Args:
        statistic: "mean", "trimmed mean" or "median".
        differences: one value per seed.
        tuning_error: what the tuning adds to the half-width, or None if only seeds are covered.
    """

    estimate: float
    lower: float
    upper: float
    statistic: str
    differences: Values
    tuning_error: float | None = None

    @property
    def needs_finer_tuning(self) -> bool:
        """Whether the interval contains 0, and owes more of its width to tuning than to seeds."""
        half_width = (self.upper - self.lower) / 2
        return (
            self.lower <= 0 <= self.upper and math.sqrt(2) * (self.tuning_error or 0) > half_width
        )

    def seeds_to_separate(self, limit: float) -> float:
        """Return about how many seeds would tell an effect like this one from `limit`.

        The result is infinite if the estimate is at the limit.
        """
        # A test with this confidence and power needs about (z * deviation / distance) ** 2 seeds.
        count, z = len(self.differences), float(scipy.stats.norm.ppf([CONFIDENCE, POWER]).sum())
        if count < MIN_SEEDS:
            return MIN_SEEDS
        if self.statistic == "median":
            # For a sign test, the distance is the mean sign. Each NaN counts against the majority.
            signs = np.nan_to_num(np.sign(self.differences - limit))
            missing = np.isnan(self.differences).sum()
            distance, deviation = max(0, abs(signs.sum()) - missing) / count, 1.0
            if distance == 1:  # All seeds agree.
                return _SIGN_TEST_SEEDS
        else:
            distance = abs(self.estimate - limit)
            error = (self.upper - self.lower) / 2 / _t_quantile(count)
            deviation = error * math.sqrt(count)
        if not distance > 1e-6 * deviation:
            return math.inf
        # The second term corrects the normal approximation for a t test (Guenther 1981).
        needed = (z * deviation / distance) ** 2 + float(scipy.stats.norm.ppf(CONFIDENCE)) ** 2 / 2
        return max(count + 1, math.ceil(needed))


def estimate(differences: Values, tuning_error: float | None = None) -> Effect:
    """Estimate the effect from one difference per seed. Add `tuning_error` in quadrature."""
    # A NaN could be anything, so it counts as -inf for the lower bound and +inf for the upper.
    missing = np.isnan(differences)
    low_center, lower, _, statistic = _interval(np.where(missing, -math.inf, differences))
    high_center, _, upper, high_statistic = _interval(np.where(missing, math.inf, differences))
    center = low_center if low_center == high_center else (low_center + high_center) / 2
    if len(differences) < MIN_SEEDS:
        lower, upper = -math.inf, math.inf
    if tuning_error and math.isfinite(center):
        lower = center - math.hypot(center - lower, tuning_error)
        upper = center + math.hypot(upper - center, tuning_error)
    statistic = "median" if high_statistic == "median" else statistic
    return Effect(center, lower, upper, statistic, differences, tuning_error)


@functools.cache
def _t_quantile(count: int) -> float:
    return float(scipy.stats.t.ppf(CONFIDENCE, count - 1))


def _interval(values: Values) -> tuple[float, float, float, str]:
    """Return the center, the lower and upper bounds, and the name of the statistic."""
    values, count = np.sort(values), len(values)
    if not count:
        return math.nan, -math.inf, math.inf, "median"
    # Trim as many values from each end as it takes to remove the infinite ones.
    trimmed = int(max(np.isposinf(values).sum(), np.isneginf(values).sum()))
    if trimmed == count:
        return float(values[0]), float(values[0]), float(values[0]), "median"
    if trimmed > MAX_TRIMMED_FRACTION * count:
        # The interval of the sign test lies between two order statistics.
        rank = int(scipy.stats.binom.ppf(1 - CONFIDENCE, count, 0.5))
        bounds = [-math.inf, *map(float, values), math.inf]
        median = (bounds[(count + 1) // 2] + bounds[count // 2 + 1]) / 2
        return median, bounds[rank], bounds[-1 - rank], "median"
    # Yuen's interval of the trimmed mean, which is Student's t interval if nothing is trimmed.
    kept = values[trimmed : count - trimmed]
    mean, size, half_width = float(kept.mean()), len(kept), math.inf
    if size > 1:
        with np.errstate(over="ignore", invalid="ignore"):
            winsorized_squares = count * values.clip(kept[0], kept[-1]).var()
        half_width = _t_quantile(size) * math.sqrt(winsorized_squares / (size * (size - 1)))
    return mean, mean - half_width, mean + half_width, "trimmed mean" if trimmed else "mean"
