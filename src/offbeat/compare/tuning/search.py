"""The learning rate search of a comparison, and how its trials are scored.

A *trial* is one tuning run of a method, with one learning rate and one seed.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

import torch

from ...experiments.description import learning_rate
from ...experiments.experiment import Experiment
from ...grid.search import FIRST_TUNING_SEED, MIN_TUNING_SEEDS, Range, Score, Search, Values
from ...results.ranking.results import Trial, Tune
from ...results.rows.entries import trials_by_point
from ...results.rows.settings import Space
from ...util.errors import Failure, failure_of
from ...util.labels import optimizer_class

HALF_DECADES = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
"""The default grid of learning rates for SGD at 0.1, and for an optimizer without a rate."""
FLAT_LOSS = 0.05
"""The default grid grows while the loss at either end is within this fraction of the best."""


def _half_decade(index: int) -> float:
    """Return an element of the sequence ..., 0.3, 1, 3, 10, ..., in which 1 has index 0."""
    return float(f"{3 if index % 2 else 1}e{index // 2}")


def _nearest_half_decade(rate: float) -> int:
    """Return the index of the half decade that is nearest to `rate` on a log scale."""
    below = math.floor(2 * math.log10(rate))
    return min(below, below + 1, key=lambda index: abs(math.log(_half_decade(index) / rate)))


def next_half_decade(rate: float, step: int) -> float:
    """Return the half decade above `rate` if `step` is 1, or the one below if it is -1."""
    return _half_decade(_nearest_half_decade(rate) + step)


def default_rates(experiment: Experiment, tune: Tune) -> tuple[float, ...]:
    """Return six half decades around the optimizer's learning rate.

    Optuna cannot extend its range, so it also gets `HALF_DECADES`.
    """
    rate, optimizer = learning_rate(experiment), experiment.optimizer
    is_given = "lr" in getattr(optimizer, "keywords", {})
    # SGD's own default of 0.001 is far below the rates that suit it.
    if not 0 < rate < math.inf or (optimizer_class(optimizer) is torch.optim.SGD and not is_given):
        return HALF_DECADES
    nearest = _nearest_half_decade(rate)
    grid = tuple(map(_half_decade, range(nearest - 2, nearest + 4)))
    return tuple(sorted({*grid, *HALF_DECADES})) if tune == "optuna" else grid


@dataclass(kw_only=True)
class RateSearch(Search):
    """The search for the learning rate of the method `label`.

    Args:
        trials: the finished trials, which the caller appends.
    """

    label: str
    trials: list[Trial] = field(default_factory=list[Trial])
    growth: ClassVar[int] = 1
    """The most learning rates that one extension adds."""

    @property
    def edges(self) -> list[str]:
        """The grids to extend: only the learning rate's, since other values may be invalid."""
        return [name for name in super().edges if name == "rate"]

    def planned_trials(self, seed_count: int) -> int:
        """Return the number of trials that are planned before any result is known."""
        return self.planned * seed_count

    def most_trials(self, seed_count: int) -> int:
        """Return the number of trials that it cannot exceed. It must not have begun."""
        per_rate = self.size // len(self._lists["rate"]) if self.extend else 0
        return (self.planned + self.extend * self.growth * per_rate) * seed_count

    def next_seeds(self, values: Values, seeds: Sequence[int]) -> Sequence[int]:
        """Return the tuning seeds on which proposed values run in this round."""
        return seeds


@dataclass(kw_only=True)
class HalfDecadeSearch(RateSearch):
    """A grid that starts and ends at half decades, and is extended by more of them."""

    growth = 2

    def extend_lists(self) -> None:
        """Add a rate at each end that may hide a better one, or a lower one if all diverged."""
        rates, best = self._lists["rate"], best_trial(self.trials)
        at_lowest = [trial for trial in self.trials if trial.rate == rates[0]]
        if best and (best.rate == rates[-1] or self._is_flat_at(rates[-1])):
            rates.append(next_half_decade(rates[-1], 1))
        may_hide_better = best.rate == rates[0] if best else any(map(has_diverged, at_lowest))
        may_hide_better = may_hide_better or self._is_flat_at(rates[0])
        rising = sum(trial._has_rising_loss or has_diverged(trial) for trial in at_lowest)
        if may_hide_better or 2 * rising > len(at_lowest):
            rates.insert(0, next_half_decade(rates[0], -1))

    def _is_flat_at(self, rate: float) -> bool:
        """Return whether a rate's loss is about the lowest, as it is when no rate trains."""
        at_rate = [trial for trial in self.trials if trial.rate == rate]
        if best_trial(at_rate) is None:
            return False
        ours, lowest = (-max(t.score[1] for t in trials) for trials in (at_rate, self.trials))
        return ours - lowest <= FLAT_LOSS * abs(lowest)


def has_diverged(trial: Trial) -> bool:
    """Return whether a trial diverged, or ended with a metric that is not finite."""
    kind = failure_of(trial.error)
    return kind in (Failure.DIVERGED, Failure.NONE) and trial.score[0] == -math.inf


def tuning_seeds(seeds: Sequence[int]) -> list[int]:
    """Return one tuning seed per final seed, but at least three. None of them is in `seeds`.

    They start 1,000 above the largest of `seeds`, so that a lucky trial is never reported as a
    result.
    """
    first = max(seeds) + FIRST_TUNING_SEED
    return list(range(first, first + max(MIN_TUNING_SEEDS, len(seeds))))


def rate_search(
    label: str,
    tune: Tune,
    rates: Sequence[float],
    *,
    trials: int,
    extend: int,
    seed: int,
    others: Space | None = None,
) -> RateSearch:
    """Return the search for one method's learning rate.

    A grid tries `rates`, and may grow past its edge `extend` times. Optuna tries `trials` points in
    the range of `rates`, the first third at random from `seed`. `others` are tuned along with it.
    """
    others = others or {}
    if tune == "none":
        return RateSearch(label=label, space={})
    if tune == "grid":
        return RateSearch(label=label, space={**others, "rate": list(rates)}, extend=extend)
    if tune != "optuna":
        raise ValueError(f"tune is {tune!r:.200}; choose from grid, optuna, none")
    return RateSearch(
        label=label,
        space={"rate": Range(float(min(rates)), float(max(rates)), log=True), **others},
        samples=trials,
        seed=seed,
        startup=math.ceil(trials / 3),
    )


def score_rate(trials: Sequence[Trial]) -> Score:
    """Score a learning rate's trials by time to target, metric, loss, and then the lowest rate."""
    times = [math.inf if t.seconds_to_target is None else t.seconds_to_target for t in trials]
    failed = sum(not math.isfinite(trial.score[0]) for trial in trials)
    # `Trial.score` is (metric, -loss), where higher is better. Negate both to get costs.
    metric_cost = -statistics.fmean(trial.score[0] for trial in trials)
    loss = -statistics.fmean(trial.score[1] for trial in trials)
    if trials[0].value is None and not metric_cost:
        # The problem has no accuracy. Put the loss first, because Optuna sees only the first cost.
        metric_cost = loss
    return Score.of(times, failed, (metric_cost, loss, trials[0].rate))


def rank_point(trials: Sequence[Trial]) -> Score:
    """Like `score_rate`, but with the share of missed seeds, since points may differ in seeds."""
    score = score_rate(trials)
    return replace(score, missed=score.missed / len(trials))


def best_rate(trials: Iterable[Trial]) -> float | None:
    """Return the learning rate with the best mean score over seeds, or None if all failed.

    If the trials record a time to target, the learning rate that reaches the target with the
    largest share of its seeds wins, then the fastest. Remaining ties go to the lower learning rate.
    """
    return None if (best := best_trial(trials)) is None else best.rate


def best_trial(trials: Iterable[Trial]) -> Trial | None:
    """Like `best_rate`, but return one trial with the best learning rate and other settings."""
    usable = [point for point in trials_by_point(trials) if not score_rate(point).failed]
    return min(usable, key=rank_point)[0] if usable else None
