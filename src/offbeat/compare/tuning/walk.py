"""Search as a walk, which takes about four trials on one seed. It is the default for long runs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from ...grid.search import Values
from ...results.ranking.results import Trial
from ...results.rows.settings import Candidate
from .search import RateSearch, best_trial, has_diverged, next_half_decade, score_rate

MIN_SAMPLES = 250_000
"""The budget from which one seed is enough. At a quarter of it, a walk can lose over a point."""
MIN_VALIDATION = 4_000
"""With fewer validation samples, the noise of the score often misleads a walk."""
TRAINED = 0.05
"""A trial has trained if it lowered the loss by this fraction."""
PARTS = 4
"""The selected rate is rounded to this many parts of a half decade."""


def suit_walk(rows: Iterable[Candidate]) -> bool:
    """Return whether all rows train and validate on enough samples. May load their data."""
    for row in rows:
        experiment = row.experiment
        # A limit in seconds may end the run long before its samples do.
        if experiment.budget.seconds or (experiment.sample_budget or 0) < MIN_SAMPLES:
            return False
        trial = replace(experiment, evaluate_on="validation")
        if len(trial.problem.data().validation) < MIN_VALIDATION:
            return False
    return True


@dataclass(kw_only=True)
class Walk(RateSearch):
    """Steps through the half decades until the leader has a worse rate on each side.

    It starts from the middle of its grid. It proposes only the trials that it needs, whatever could
    run at the same time, and still takes fewer rounds than a race.
    """

    def planned_trials(self, seed_count: int) -> int:
        return min(4, self.most_trials(seed_count))

    def most_trials(self, seed_count: int) -> int:
        return self.size + 2 * self.extend if self.size > 1 else 1

    def next_seeds(self, values: Values, seeds: Sequence[int]) -> Sequence[int]:
        return seeds[:1]

    def rounds(self) -> Iterator[list[Values]]:
        grid = self._lists["rate"]
        yield [{"rate": grid[len(grid) // 2]}]
        while len(grid) > 1 and (rates := self._next_rates()):
            if beyond := [rate for rate in rates if rate not in grid]:
                if self.extend == 0:
                    return
                self.extend -= 1
                grid += beyond
            yield [{"rate": rate} for rate in rates]

    def final_rates(self) -> list[float]:
        """Return the selected rate, and then the lower ones to use if a final run diverges."""
        leader = best_trial(self.trials)
        if leader is None:
            return []
        selected = self._top_of_parabola(leader)
        stable = (trial.rate for trial in self.trials if not score_rate([trial]).failed)
        return [selected, *sorted((rate for rate in stable if rate < selected), reverse=True)]

    def _next_rates(self) -> list[float]:
        lowest = min(self.trials, key=lambda trial: trial.rate)
        highest = max(self.trials, key=lambda trial: trial.rate)
        lower = next_half_decade(lowest.rate, -1)
        if len(self.trials) == 1 or has_diverged(lowest):
            return [lower]
        leader = best_trial(self.trials)
        if leader is None:  # The trials raise exceptions.
            return []
        higher = next_half_decade(highest.rate, 1)
        if leader is lowest:
            return [lower]
        if leader is highest:
            return [higher]
        if any(_change_of_loss(trial) <= -TRAINED for trial in self.trials):
            return []
        # No rate trains yet, so their ranking means nothing.
        return [lower, higher] if _change_of_loss(highest) <= TRAINED else [lower]

    def _top_of_parabola(self, leader: Trial) -> float:
        """Return the best rate on the parabola through the leader and its two neighbors."""
        by_rate = {trial.rate: trial for trial in self.trials}
        lower, higher = (by_rate.get(next_half_decade(leader.rate, step)) for step in (-1, 1))
        if lower is None or higher is None:
            return leader.rate
        below, above = _drop(leader, lower), _drop(leader, higher)
        if below == math.inf or below + above == 0:
            return leader.rate
        top = -1 if above == math.inf else PARTS / 2 * (below - above) / (below + above)
        # The score often rises up to a cliff, which would push a parabola's top too far down.
        parts = max(-1, round(top))
        return float(f"{leader.rate * 10 ** (parts / PARTS / 2):.2g}")


def _change_of_loss(trial: Trial) -> float:
    """Return the change of the validation loss relative to its start; infinite if it failed."""
    first, last = trial._first_loss, -trial.score[1]
    return (last - first) / abs(first) if first and math.isfinite(last) else math.inf


def _drop(leader: Trial, other: Trial) -> float:
    """Return how much worse a trial is; infinite if it failed, or missed a target of the leader."""
    ours, theirs = score_rate([leader]), score_rate([other])
    if theirs.failed or theirs.missed > ours.missed:
        return math.inf
    least, cost = ours.costs[0], theirs.costs[0]
    # Losses and times are compared by their ratio, since too high a rate can multiply them.
    return math.log(cost / least) if least > 0 else cost - least
