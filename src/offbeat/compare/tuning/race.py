"""Search a grid as a race, in which only the leaders get further seeds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ...grid.search import Values
from ...results.ranking.results import Trial
from ...results.rows.entries import trials_by_point
from .search import HalfDecadeSearch, RateSearch, rank_point


@dataclass(kw_only=True)
class Race(RateSearch):
    """A grid on one seed. The leader then gets the other seeds, until one stays ahead with all.

    Args:
        seed_count: the number of tuning seeds.
    """

    seed_count: int

    def planned_trials(self, seed_count: int) -> int:
        return self.planned + min(2, self.size) * (seed_count - 1)

    def next_seeds(self, values: Values, seeds: Sequence[int]) -> Sequence[int]:
        done = self._seeds_done(values)
        return seeds[done:] if done else [seeds[0]]

    def rounds(self) -> Iterator[list[Values]]:
        for proposed in self._race():
            yield proposed
            self.scores = [(_values_of(p[0]), rank_point(p)) for p in trials_by_point(self.trials)]

    def _race(self) -> Iterator[list[Values]]:
        yield self._untried_grid()
        yield from self._grow()
        for _ in range(self.refinements):
            yield self.midpoints()
        while unfinished := [v for v in self._leaders() if self._seeds_done(v) < self.seed_count]:
            yield unfinished
            yield from self._grow()  # The new leader may be at an edge.

    def _leaders(self) -> list[Values]:
        """Return the best point, and the next lower rate, from which `tuning_error` is measured."""
        best = self.selected
        stable = (rate for rate, k in self.along_rate().items() if not self.scores[k][1].failed)
        rates = sorted(rate for rate in stable if rate <= best["rate"])
        return [best | {"rate": rate} for rate in rates[-2:]]

    def _seeds_done(self, values: Values) -> int:
        return sum(_values_of(trial) == values for trial in self.trials)


@dataclass(kw_only=True)
class HalfDecadeRace(Race, HalfDecadeSearch):
    """A race on the default grid."""


def as_race(grid: RateSearch, seed_count: int) -> Race:
    """Return the race over the points of a grid search, with the same rules of growth."""
    kind = HalfDecadeRace if isinstance(grid, HalfDecadeSearch) else Race
    return kind(**vars(grid), seed_count=seed_count)


def _values_of(trial: Trial) -> Values:
    return {**dict(trial.settings), "rate": trial.rate}
