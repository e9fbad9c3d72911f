"""The race that a saved directory keeps, in which all points near the leader get further seeds."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from ...grid.search import Values
from ...results.ranking.results import Trial
from ...results.rows.entries import trials_by_point
from ...runs.curves import PERCENT_METRICS
from .race import _values_of
from .search import HalfDecadeSearch, RateSearch, score_rate

MARGIN = 0.2
"""A point may win while its mean is within this fraction of the leader's."""


@dataclass(kw_only=True)
class MarginRace(RateSearch):
    """A grid whose points get one seed in each round.

    A point continues if it is within 20% of the leader. For an accuracy, that refers to the error
    rate: a leader at 90% keeps the points at 88% or more. A race gains little with many jobs, with
    replicas, or if most points score alike.

    Args:
        seed_count: the number of tuning seeds.
        metric: the name of the metric that ranks the points.
    """

    seed_count: int
    metric: str

    def fewest_trials(self, seed_count: int) -> int:
        return self.size + seed_count - 1

    def next_seeds(self, values: Values, seeds: Sequence[int]) -> Sequence[int]:
        done = sum(_values_of(trial) == values for trial in self.trials)
        return [seeds[done]]

    def rounds(self) -> Iterator[list[Values]]:
        return self._race(self._untried_grid(), self.extend)

    def _race(self, proposed: list[Values], most_extensions: int) -> Iterator[list[Values]]:
        """Add points to the race, and continue until each contender has run on every seed."""
        extensions = 0
        while proposed:
            yield proposed
            points = trials_by_point(self.trials)
            # Score each point over all of its seeds. A race has no target that they could miss.
            self.scores = [(_values_of(p[0]), replace(score_rate(p), missed=0)) for p in points]
            if extensions < most_extensions:
                self.extend_lists()
            added = self._untried_grid()
            extensions += bool(added)
            unfinished = (p for p in self._contenders(points) if len(p) < self.seed_count)
            proposed = added + [_values_of(point[0]) for point in unfinished]

    def _contenders(self, points: Sequence[Sequence[Trial]]) -> list[Sequence[Trial]]:
        """Return the points that have not failed and are near the leader, which is among them."""
        costs = [(fmean(map(self._cost, p)), p) for p in points if not score_rate(p).failed]
        least = min((cost for cost, _ in costs), default=0)
        limit = least + MARGIN * abs(least)
        return [point for cost, point in costs if cost <= limit or math.isclose(cost, limit)]

    def _cost(self, trial: Trial) -> float:
        """Return the error rate for an accuracy, or else the metric with lower being better."""
        if trial.value is None and math.isnan(trial.accuracy):
            return trial.loss
        metric, _ = trial.score
        return 1 - metric if self.metric in PERCENT_METRICS else -metric


@dataclass(kw_only=True)
class HalfDecadeMarginRace(MarginRace, HalfDecadeSearch):
    """A race on the default grid. The midpoints join it once it has a winner."""

    def rounds(self) -> Iterator[list[Values]]:
        yield from self._race(self._untried_grid(), self.extend)
        for _ in range(self.refinements):
            yield from self._race(self.midpoints(), 0)


def as_margin_race(grid: RateSearch, seed_count: int, metric: str) -> MarginRace:
    """Return the race over the points of a grid search, with the same rules of growth."""
    kind = HalfDecadeMarginRace if isinstance(grid, HalfDecadeSearch) else MarginRace
    return kind(**vars(grid), seed_count=seed_count, metric=metric)
