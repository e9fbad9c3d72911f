"""The learning rate search of a comparison, and how its trials are scored."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ..grid.search import FIRST_SEED, SEEDS, Range, Score, Search
from .results import Trial, Tune
from .settings import Space, shown

HALF_DECADES = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
"""The default grid of learning rates."""


@dataclass(kw_only=True)
class RateSearch(Search):
    """The search for the learning rate of the method `label`."""

    label: str

    @property
    def edges(self) -> list[str]:
        """The settings to extend: only the learning rate, as others may be invalid off the list."""
        return [name for name in super().edges if name == "rate"]


def tuning_seeds(seeds: Sequence[int]) -> list[int]:
    """Return tuning seeds that differ from the final `seeds`: as many, and at least three."""
    first = max(seeds) + FIRST_SEED
    return list(range(first, first + max(SEEDS, len(seeds))))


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
    """Return a method's search. The first third of Optuna's trials is the same for all methods."""
    others = others or {}
    if tune == "none":
        return RateSearch(label=label, space={})
    if tune == "grid":
        return RateSearch(label=label, space={**others, "rate": list(rates)}, extend=extend)
    return RateSearch(
        label=label,
        space={"rate": Range(float(min(rates)), float(max(rates)), log=True), **others},
        samples=trials,
        seed=seed,
        startup=math.ceil(trials / 3),
    )


def score_rate(trials: Sequence[Trial]) -> Score:
    """Score a learning rate by time to target, then metric and loss. Ties favor the lower one."""
    times = [math.inf if t.seconds_to_target is None else t.seconds_to_target for t in trials]
    failed = sum(not math.isfinite(trial.score[0]) for trial in trials)
    # `Trial.score` is (metric, -loss), where higher is better. Negate both to get costs.
    value, loss = (-statistics.fmean(trial.score[k] for trial in trials) for k in range(2))
    if trials[0].value is None and not value:  # The problem has no accuracy.
        value = loss
    return Score.of(times, failed, (value, loss, trials[0].rate))


def best_rate(trials: Iterable[Trial]) -> float | None:
    """Return the learning rate with the best mean score over seeds, or None if all failed.

    If the trials record a time to target, the learning rate that reaches the target with the most
    seeds wins, then the fastest. Remaining ties go to the lower learning rate.
    """
    return None if (best := best_trial(trials)) is None else best.rate


def best_trial(trials: Iterable[Trial]) -> Trial | None:
    """Like `best_rate`, but return one trial with the best learning rate and other settings."""
    # Optuna may propose the same values twice, which must not count their seeds twice.
    groups: dict[object, dict[int, Trial]] = {}
    for trial in trials:
        groups.setdefault((trial.rate, *shown(trial.settings).items()), {})[trial.seed] = trial
    by_point = [list(by_seed.values()) for by_seed in groups.values()]
    scored = [(score_rate(seeds), seeds[0]) for seeds in by_point]
    usable = [(score, trial) for score, trial in scored if not score.failed]
    return min(usable, key=lambda pair: pair[0])[1] if usable else None
