"""Targets: the metric that methods are compared on, and the value to reach."""

from __future__ import annotations

import dataclasses
import decimal
import math
import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from ...experiments.metrics import advice_on_missing, available_metrics, higher_is_better
from ...runs.curves import (
    PERCENT_METRICS,
    PROGRESS_COLUMNS,
    main_metric,
    metric_label,
)
from ...runs.outcome import TARGET_STOPS
from ...runs.reaching import sustained_scores, time_to_target
from ...runs.run import Metrics, Run
from ...system.shell import quote
from ...util.arguments import quoted
from ...util.errors import Failure
from ...util.notices import Note

Mode = Literal["min", "max"]

DEFAULT_TARGET = 0.93
"""The accuracy that CSV files measure times to if no target is given."""

LEAST_IMPROVEMENT = 0.1
"""The share of the median run's improvement that a run needs to count for an automatic target."""

CHOSEN_TARGET_NOTE = (
    "The target is the best value that every run reaches, excluding runs that failed or barely "
    "improved."
)

METRIC_MODES: dict[str, Mode] = {
    "accuracy": "max",
    "train_accuracy": "max",
    "bleu": "max",
    "loss": "min",
    "train_loss": "min",
    "validation_loss": "min",
    "perplexity": "min",
    "distance_to_optimum": "min",
    "suboptimality": "min",
    "gradient_norm": "min",
    "worker_loss": "min",
    "worker_accuracy": "max",
    "worst_worker_accuracy": "max",
}
"""The metrics whose direction of improvement is known."""


class Curve(NamedTuple):
    """What a trial saves of its run."""

    metrics: list[Metrics]
    error: str | None


class MissingMetric(ValueError):
    """Raised when a target refers to a metric that the runs do not record."""


@dataclass(frozen=True, kw_only=True)
class Target:
    """A threshold on a metric.

    Args:
        metric: a column of metrics.csv.
        value: the threshold, or NaN if `resolve` should choose it.
        mode: "min" if lower values are better, "max" if higher values are.
        is_default: whether the user neither gave it nor tuned for it.
    """

    metric: str
    value: float
    mode: Mode
    is_default: bool = field(default=False, compare=False)

    @classmethod
    def parse(cls, given: float | str) -> Target:
        """Parse `0.9` (an accuracy), `"loss=0.3"`, `"f1>=0.8"`, `"mae<=2"` or `"perplexity"`.

        Raises:
            ValueError: if the target is malformed, out of range or has no known direction.
        """
        try:
            text = f"accuracy={float(given)}"
        except ValueError:
            text = str(given)
        # "f1>=0.8" splits into "f1", ">=" and "0.8". A bare metric has no relation and no value.
        metric, *rest = (part.strip() for part in re.split(r"(<=|>=|=|<|>)", text, maxsplit=1))
        relation, number = rest or ("", "nan")
        try:
            value = float(number)
        except ValueError:
            value = math.nan
        if not metric or (relation and not math.isfinite(value)):
            raise ValueError(
                f"target is {quoted(given)}; expected an accuracy such as 0.9, or a metric and a "
                "finite value such as loss=0.3 or 'f1>=0.8'"
            )
        usual_mode = METRIC_MODES.get(metric)
        mode = "min" if "<" in relation else "max" if ">" in relation else usual_mode
        if mode is None and higher_is_better(metric):
            mode = "max"
        if mode is None:
            raise ValueError(
                f"target is {quoted(given)}; cannot tell whether higher or lower {metric} is "
                f"better: use {quote(f'{metric}>=VALUE')} or {quote(f'{metric}<=VALUE')}"
            )
        if usual_mode is not None and mode != usual_mode:
            better = "lower" if usual_mode == "min" else "higher"
            raise ValueError(
                f"target is {quoted(given)}, but {better} {metric} is better; use {metric}={number}"
            )
        if relation and metric in PERCENT_METRICS and not 0 < value <= 1:
            raise ValueError(f"target is {value:g}; an accuracy must be above 0 and at most 1")
        return cls(metric=metric, value=value, mode=mode)

    def __str__(self) -> str:
        """Return the form that `parse` reads."""
        if math.isnan(self.value):
            return self.metric
        return f"{self.metric}{'<=' if self.mode == 'min' else '>='}{self.value}"

    @property
    def sign(self) -> int:
        """The factor that makes higher values better."""
        return 1 if self.mode == "max" else -1

    @property
    def threshold(self) -> str:
        """The value for display, such as "93%" or "0.3"."""
        return f"{100 * self.value:g}%" if self.metric in PERCENT_METRICS else f"{self.value:g}"

    def describe(self, split: str) -> str:
        """Return a phrase such as "93% test accuracy" or "test loss 0.3"."""
        name = metric_label(self.metric, split)
        if self.metric in PERCENT_METRICS:
            return f"{self.threshold} {name}"
        return f"{name} {self.threshold}"

    def first(self, run: Run | Curve) -> Metrics | None:
        """Return the first evaluation from which the run holds the target, or None.

        It must hold for three evaluations in a row, or until a run without an error ends.
        """
        rows, scores = self._scores(run)
        index = time_to_target(range(len(scores)), scores, self.sign * self.value)
        return None if index is None else rows[int(index)]

    def resolve(self, runs: Sequence[Run]) -> Target:
        """Return the target, replacing a NaN value with the best one that every run reaches.

        Runs that failed, were interrupted or barely improved do not count. Otherwise, one run that
        learned nothing would lower the target to chance level.
        """
        if not math.isnan(self.value):
            return self
        improved: list[tuple[float, float]] = []  # Each run's best score and its improvement.
        for run in runs:
            _, scores = self._scores(run)
            # Count a score only if the run holds it for as long as `first` requires.
            held_scores = list(filter(math.isfinite, sustained_scores(scores)))
            if held_scores and max(held_scores) > scores[0] and not incomplete(run):
                improved.append((max(held_scores), max(held_scores) - scores[0]))
        if not improved:
            return self
        least = LEAST_IMPROVEMENT * statistics.median(gain for _, gain in improved)
        best_scores = [score for score, gain in improved if gain >= least]
        # Round down to four digits, so that the worst run still reaches the rounded target.
        round_down = decimal.Context(prec=4, rounding=decimal.ROUND_FLOOR)
        value = self.sign * float(round_down.create_decimal(str(min(best_scores))))
        return dataclasses.replace(self, value=value)

    def require(self, *rows: Metrics) -> None:
        """Raise MissingMetric unless these evaluations include the target's metric."""
        names = [name for name in available_metrics(rows) if name not in PROGRESS_COLUMNS]
        # Also look in `extra`: a custom metric, such as precision, may be NaN before training.
        if self.metric not in names and not any(self.metric in row.extra for row in rows):
            raise MissingMetric(
                f"the target metric {self.metric!r:.200} is not recorded for this problem; "
                f"{advice_on_missing(self.metric, names)}"
            )

    def _scores(self, run: Run | Curve) -> tuple[list[Metrics], list[float]]:
        """Return the evaluations that have the metric, and its values with higher being better."""
        rows = [row for row in run.metrics if not math.isnan(row.get(self.metric))]
        scores = [self.sign * row.get(self.metric) for row in rows]
        # The extra -inf keeps a failed run from meeting the target with its last evaluations.
        return rows, [*scores, -math.inf] if run.error else scores


def check_goals(target: float | str | None, seconds: float | None) -> Target:
    """Return the parsed or default target. Raises ValueError if it or `seconds` is invalid."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise ValueError(f"the common time is {seconds:g} s; it must be positive")
    if target is None:
        return dataclasses.replace(Target.parse(DEFAULT_TARGET), is_default=True)
    return Target.parse(target)


def usable_target(target: Target | None, runs: Sequence[Run]) -> Target:
    """Return `target` if it suits the runs, or else their main metric.

    A target with only a metric lets `Target.resolve` choose a value that every run reaches.
    """
    rows = [row for run in runs for row in run.metrics]
    is_recorded = target is not None and target.metric in available_metrics(rows)
    if target and is_recorded and (not target.is_default or any(map(target.first, runs))):
        return target
    return Target.parse(main_metric(rows))


def budget_thresholds(runs: Sequence[Run]) -> list[Target]:
    """Return the accuracies and losses at which the budgets stop, or [] unless each has one."""
    found: list[Target] = []
    for run in runs:
        budget = run.description.config.get("budget") or {}
        if not (names := [name for name in TARGET_STOPS if budget.get(name)]):
            return []
        found += [Target(metric=n, value=budget[n], mode=METRIC_MODES[n]) for n in names]
    return list(dict.fromkeys(found))


def incomplete(run: Run) -> str | None:
    """Return the reason why a run did not finish, or None."""
    interrupted = Note("interrupted", Failure.INTERRUPTED)
    return run.error or (interrupted if run.stop == "interrupted" else None)
