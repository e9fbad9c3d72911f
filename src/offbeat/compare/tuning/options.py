"""The arguments of `compare_methods` that describe the search, and their checks."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

from ...results.ranking.results import Tune, TuneFor
from ...results.rows.settings import BATCH_SIZE
from ...results.rows.target import Target
from ...util.numeric import as_number, convert_numbers

_UNFIT_ARGUMENTS = {
    "none": ("rates", "over", "extend", "tuning_seeds"),
    "walk": ("rates", "over"),
    "optuna": ("extend",),
}
"""The arguments that each search does not take."""


@dataclass(frozen=True, kw_only=True)
class SearchOptions:
    """The fields have the names of the arguments, and the defaults that they have with `tuned`."""

    rates: Sequence[float] | None = None
    over: Mapping[str, Any] | None = None
    tune: Tune = "grid"
    trials: int = 20
    extend: int | None = None
    tune_for: TuneFor = "final"
    tuning_seeds: Sequence[int] | None = None
    early_stopping: bool = False

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.trials < 1:
            raise ValueError(f"trials is {self.trials}; it must be at least 1")

    @property
    def timed(self) -> bool:
        return self.tune_for == "time"

    @property
    def allows_walk(self) -> bool:
        """Whether a walk may replace the default race."""
        return self.tune == "race" and not (self.over or self.timed) and self.tuning_seeds is None

    def require_defaults(self) -> None:
        """Raise ValueError if an argument was given, since `tuned` replaces the search."""
        for field in fields(self):
            value = getattr(self, field.name)
            if value is not None and (field.default is None or value != field.default):
                raise ValueError(
                    f"{field.name} does not apply with tuned, which replaces the search; remove "
                    "one of them"
                )

    def check(self, goal: Target) -> None:
        """Raise ValueError if the arguments contradict each other or the target."""
        tune, tune_for = self.tune, self.tune_for
        if tune not in ("grid", "race", "walk", "optuna", "none"):
            raise ValueError(f"tune is {tune!r:.200}; choose from grid, race, walk, optuna, none")
        if tune in ("race", "walk") and self.early_stopping:
            raise ValueError(f"cannot use early_stopping when tune is {tune}; set tune to grid")
        if tune_for not in ("final", "time"):
            raise ValueError(f"tune_for is {tune_for!r:.200}; choose from final, time")
        if self.timed and tune == "none":
            raise ValueError("cannot tune for time when tune is none; use race, grid or optuna")
        if self.timed and math.isnan(goal.value):
            raise ValueError(f"tuning for time requires a target value; use {goal.metric}=VALUE")
        if self.over and tune in ("none", "walk"):
            name = next(iter(self.over))
            raise ValueError(f"cannot tune {name} when tune is {tune}; use race, grid or optuna")


def listed_rates(rates: Sequence[float] | None) -> list[float] | None:
    """Return the argument `rates` as Python numbers."""
    if isinstance(rates, Mapping):
        raise ValueError(
            "rates is a dict, but all rows search the same list; to give each row the rate that an "
            "earlier comparison selected, pass tuned=comparison"
        )
    return None if rates is None else list(map(as_number, rates))


def remembered_tune(remembered: Mapping[str, Any], given: SearchOptions) -> Tune | None:
    """Return a directory's search, unless the `given` arguments imply another."""
    tune = remembered.get("tune")
    is_unfit = any(getattr(given, name) is not None for name in _UNFIT_ARGUMENTS.get(str(tune), ()))
    rates = remembered.get("rates") or ()
    has_other_rates = given.rates is not None and {*given.rates} != {*rates}
    is_implied = is_unfit or has_other_rates or given.early_stopping
    return None if is_implied or (tune == "none" and given.timed) else tune


def default_tune_for(
    target: float | str | None, tune: Tune, over: Mapping[str, Any] | None, saved: TuneFor | None
) -> TuneFor:
    """Return what a directory has `saved`, or else what ranks, if it can be tuned for."""
    if tune == "none" or BATCH_SIZE in (over or ()):
        return "final"
    if target is None:
        return saved or "final"
    return "final" if math.isnan(Target.parse(target).value) else saved or "time"
