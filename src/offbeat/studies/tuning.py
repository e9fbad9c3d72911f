"""Plan the hyperparameter searches of a study, which are scored on the validation split.

Each grid point normally has its own search. With `tune.at`, one search serves every point along the
axes that it names. `execute.run_part` runs the trials.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ..grid import search as tuner
from ..grid.search import FIRST_TUNING_SEED, Range, Score, are_numbers
from ..runs.naming import LR_SETTING
from ..util.arguments import quoted
from .cells import Planner, mapping_in
from .grid import allowed_values, points
from .schema import Point, Settings, StudyError, Tuning, unknown


@dataclass(kw_only=True)
class Search(tuner.Search):
    """A search at one grid point, whose result applies to all of `targets`.

    `trials` holds the values of each trial and the mean of its measure.
    """

    part: str
    point: Point
    tuning: Tuning
    targets: list[Point] = field(default_factory=list[Point])
    trials: list[tuple[Settings, float]] = field(default_factory=list[tuple[Settings, float]])

    @property
    def seeds(self) -> range:
        return range(FIRST_TUNING_SEED, FIRST_TUNING_SEED + self.tuning.seeds)

    @property
    def example(self) -> Settings:
        """Values to use before tuning: the middle of each list and the low end of each range."""
        spaces = self.space.items()
        return {k: v.low if isinstance(v, Range) else v[(len(v) - 1) // 2] for k, v in spaces}

    @property
    def best(self) -> tuple[Settings, float]:
        """The values and mean measure of the selected trial."""
        selected = self.selected
        return next((trial for trial in self.trials if trial[0] == selected), ({}, math.nan))

    @property
    def warning(self) -> str:
        """Why the selected values may not be the best, if there is a reason."""
        best = min((score for _, score in self.scores), default=None)
        if best and (best.failed or best.missed):
            some = " on some seed" if best.missed < self.tuning.seeds else ""
            return f"every trial diverged or missed the target{some}"
        edges = self.edges
        return f"{' and '.join(edges)} at the edge of the grid" if edges else ""

    def step(self) -> tuple[float, float] | None:
        """Return the nearest lower rate that has a value, and how much it changes the measure."""
        if not self.rate:
            return None
        best, value = self.best
        values = {rate: self.trials[index][1] for rate, index in self.along_rate().items()}
        lower = [rate for rate in values if rate < best[self.rate] and math.isfinite(values[rate])]
        if not lower or not math.isfinite(value):
            return None
        return max(lower), abs(values[max(lower)] - value)

    def midpoint(self, low: float, high: float) -> float:
        is_count = all(isinstance(value, int) for value in self._lists[self.rate])
        if is_count and self.rate != LR_SETTING:
            return round(math.sqrt(low * high))
        return super().midpoint(low, high)

    def record(
        self,
        values: Settings,
        measured: Sequence[float],
        failed: int,
        losses: Sequence[float] = (),
        sign: int | None = None,
    ) -> Score:
        """Add a trial, given its measure on each seed and the number of unfinished runs.

        Return its score. If no seed has a finite measure, the final `losses` serve as its costs.
        `sign` replaces that of `tuning`; see `Measurements.sign`.
        """
        self.trials.append((values, sum(measured) / len(measured)))
        score = Score.of([(sign or self.tuning.sign) * value for value in measured], failed)
        return replace(score, costs=score.costs or Score.of(losses, failed).costs or (math.inf,))


def plan_searches(planner: Planner, name: str) -> list[Search]:
    """Return searches that cover every point of a part. Untuned points have an empty space."""
    part = planner.study.parts[name]
    at: Point = {}
    for axis, values in allowed_values(part, part.tune.at).items():
        if len(values) != 1:
            raise StudyError(f"tune.at.{axis} must be a single value")
        if isinstance(part.axes[axis], dict) and values[0] not in list(part.axes[axis]):
            raise unknown(axis, values[0], part.axes[axis])
        at[axis] = values[0]
    # The sampler's first random draws all lie near the middle of a range. A search that would end
    # with them draws only two, which leaves TPE the other trials to explore with.
    startup = Search.startup if (part.tune.trials or 0) > Search.startup else 2
    by_point: dict[str, Search] = {}
    for target in points(part):
        # `target` is tuned at `point`. Targets with the same `point` share one search.
        point, space = target | at, dict(part.tune.over)
        for layer in planner.layers(name, point):
            space |= mapping_in(layer, "tune")
        # A setting is not tuned if its entry is null or the user has overridden it.
        overrides = planner.study.overrides
        tunable = {k: v for k, v in space.items() if v is not None and k not in overrides}
        parsed = {key: _parse_space(key, values, part.tune) for key, values in tunable.items()}
        rate = _rate_in(parsed)
        # If the user has fixed the learning rate, the study file is not at fault.
        needs_rate = bool(part.tune.refine and parsed) and LR_SETTING not in space
        if needs_rate and not rate:  # An arm or an entry may add lists to the part's only one.
            rate = _rate_in({key: parsed[key] for key in parsed if key in part.tune.over})
        if needs_rate and not rate:
            raise StudyError(
                f"tune.refine needs {LR_SETTING} or a single list of numbers, but the search is "
                f"over {', '.join(parsed)}; tune {LR_SETTING} too, or remove refine"
            )
        search = Search(
            space=parsed,
            rate=rate,
            refinements=part.tune.refine if rate else 0,
            samples=part.tune.trials,
            startup=startup,
            extend=part.tune.extend,
            coordinates=part.tune.coordinates,
            part=name,
            point=point,
            tuning=part.tune,
        )
        by_point.setdefault(repr(point), search).targets.append(target)
    return list(by_point.values())


def _rate_in(space: dict[str, list[Any] | Range]) -> str:
    """Return the learning rate, or else the only list. Return "" if that is not numeric."""
    lists = {name: values for name, values in space.items() if isinstance(values, list)}
    if LR_SETTING not in space and len(lists) != 1:
        return ""
    name = LR_SETTING if LR_SETTING in space else next(iter(lists))
    return name if are_numbers(lists.get(name, [])) else ""


def _parse_space(name: str, values: Any, tuning: Tuning) -> list[Any] | Range:
    """Parse the values to try: `[0.1, 0.3]`, or `{low: 0.01, high: 1.0, log: true}`."""
    match values:
        case [_, *_]:
            return list(values)
        case {"low": int() | float() as low, "high": int() | float() as high, **rest}:
            if tuning.coordinates:
                raise StudyError(f"tune.coordinates requires a list of values for {name}")
            if tuning.trials is None:
                raise StudyError(f"tuning {name} over a range requires tune.trials")
            if other_keys := rest.keys() - {"log"}:
                raise unknown("key", next(iter(other_keys)), ["low", "high", "log"])
            if not low < high or (rest.get("log") and low <= 0):
                raise StudyError(f"the range of {name} needs low < high, and low > 0 with log")
            return Range(low, high, bool(rest.get("log")))
        case _:
            raise StudyError(f"tune {name} over a list or {{low, high, log}}, not {quoted(values)}")
