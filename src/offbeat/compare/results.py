"""The results of a comparison."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

import numpy as np

from ..experiments.curves import plot_curves
from ..experiments.runs import Metrics, Run
from ..experiments.saved import LazyExperiment
from .target import Mode, Target
from .target import incomplete as incomplete

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

_RESERVED = ("method", "family", "seed", "rate", "error", "target")
"""Columns of comparison.csv that a custom metric of the same name must not replace."""

TuneFor = Literal["final", "time"]
"""The tuning objective: the final value of the target's metric, or the time to the target."""

Tune = Literal["grid", "optuna", "none"]
"""The learning rate search: a grid, Optuna, or no tuning."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One tuning run: a method, learning rate and seed, evaluated on the validation set.

    Args:
        value: final value of the target's metric, if that is not accuracy.
        mode: whether lower ("min") or higher ("max") is better for `value`.
        seconds_to_target: when tuning for time, the time to the target; None if not reached.
    """

    label: str
    rate: float
    seed: int
    loss: float = math.nan
    accuracy: float = math.nan
    error: str | None = None
    value: float | None = None
    mode: Mode = "max"
    seconds_to_target: float | None = None

    @property
    def score(self) -> tuple[float, float]:
        """The target metric, then negative loss. Higher is better, and failed runs rank last."""
        if self.error is not None or not math.isfinite(self.loss + (self.value or 0)):
            return -math.inf, -math.inf
        if self.value is not None:
            return (self.value if self.mode == "max" else -self.value), -self.loss
        return (0.0 if math.isnan(self.accuracy) else self.accuracy), -self.loss


@dataclass(frozen=True, kw_only=True)
class Entry:
    """One method of a comparison.

    Args:
        rate: the selected learning rate; None if every learning rate failed.
        at_edge: whether `rate` is at the edge of the searched range.
        trials: the tuning runs.
        runs: the final runs, one per seed, evaluated on the test set.
        target: the value of `metric` to reach.
        error: the reason for a missing or incomplete result.
        varying: this entry's values of the settings that are allowed to differ.
        metric: the name of the target's metric.
        mode: whether lower ("min") or higher ("max") values of `metric` are better.
    """

    label: str
    family: str
    rate: float | None
    at_edge: bool
    trials: list[Trial]
    runs: list[Run]
    target: float
    error: str | None = None
    varying: Mapping[str, str] = field(default_factory=dict[str, str])
    metric: str = "accuracy"
    mode: Mode = "max"

    def __repr__(self) -> str:
        error = f", error={self.error!r}" if self.error else ""
        return (
            f"Entry({self.label!r}, rate={self.rate}, runs={len(self.runs)}, "
            f"reached={self.reached}{error})"
        )

    @property
    def goal(self) -> Target:
        """The target with its metric and direction."""
        return Target(metric=self.metric, value=self.target, mode=self.mode)

    def row(self, run: Run) -> dict[str, float]:
        """Return the results of one final run, keyed by CSV column."""
        last, reached = run.metrics[-1], self.goal.first(run)
        stale = run.staleness
        return {
            "accuracy": last.accuracy,
            "loss": last.loss,
            "seconds": run.seconds,
            "samples": last.samples,
            "seconds_to_target": reached.seconds if reached else math.nan,
            "samples_to_target": reached.samples if reached else math.nan,
            "bytes": last.bytes,
            "staleness_mean": float(stale.mean()) if len(stale) else 0.0,
            "staleness_max": int(stale.max()) if len(stale) else 0,
            "idle_share": 1.0 - float(run.busy.mean()),
            "consensus": last.consensus,
            **last.extra,
            self.metric: last.get(self.metric),
        }

    def mean(self) -> dict[str, float]:
        """Return the mean of `row` over seeds; time to target is NaN if any seed missed it."""
        rows = [self.row(run) for run in self.runs]
        means = {key: float(np.mean([row.get(key, math.nan) for row in rows])) for key in rows[0]}
        means["staleness_max"] = max(row["staleness_max"] for row in rows)
        return means

    def spread(self) -> dict[str, float]:
        """Return the sample standard deviation of `row` over seeds; NaN with one seed."""
        rows = [self.row(run) for run in self.runs]
        return {key: deviation([row.get(key, math.nan) for row in rows]) for key in rows[0]}

    @property
    def reached(self) -> int:
        """The number of runs that reached the target."""
        return sum(self.goal.first(run) is not None for run in self.runs)


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The results of several methods, in the order in which they were given.

    Args:
        rates: the learning rate grid or search range; empty without tuning.
        target: the value of `metric` to reach.
        seconds: the time at which all runs are also compared; None if no run finished.
        judged_on: the data split that the final runs were evaluated on.
        notes: caveats about the results.
        metric: the name of the target's metric.
        mode: whether lower ("min") or higher ("max") values of `metric` are better.
    """

    entries: list[Entry]
    experiment: LazyExperiment = LazyExperiment()
    rates: tuple[float, ...]
    seeds: tuple[int, ...]
    target: float
    seconds: float | None
    judged_on: Literal["validation", "test"] = "test"
    interrupted: bool = False
    notes: Sequence[str] = ()
    metric: str = "accuracy"
    mode: Mode = "max"

    def __repr__(self) -> str:
        parts = [f"methods={len(self.entries)}", f"seeds={self.seeds}"]
        if self.has_target:
            parts.append(f"target={str(self.goal)!r}")
        arrived = [e for e in self.entries if e.runs and e.reached == len(e.runs)]
        if arrived:
            fastest = min(arrived, key=lambda entry: entry.mean()["seconds_to_target"])
            parts.append(f"fastest={fastest.label!r}")
        if self.interrupted:
            parts.append("interrupted=True")
        return f"Comparison({', '.join(parts)})"

    @property
    def goal(self) -> Target:
        """The target with its metric and direction."""
        return Target(metric=self.metric, value=self.target, mode=self.mode)

    @property
    def measure(self) -> str:
        """The metric that runs are compared on: `metric`, or the loss if it was not recorded."""
        rows = [row for entry in self.entries for run in entry.runs for row in run.metrics]
        known = any(not math.isnan(row.get(self.metric)) for row in rows)
        return self.metric if known or not rows else "loss"

    @property
    def has_target(self) -> bool:
        """Whether the time to the target is defined for these runs."""
        return self.measure == self.metric and not math.isnan(self.target)

    def rows(self) -> list[dict[str, object]]:
        """Return the rows of comparison.csv. A failure without a run has a row without a seed."""
        rows: list[dict[str, object]] = [
            {
                "method": entry.label,
                "family": entry.family,
                "seed": run.description.seed,
                "rate": entry.rate,
                "rate_at_edge": entry.at_edge,
                **entry.varying,
                **{f"final_{k}" if k in _RESERVED else k: v for k, v in entry.row(run).items()},
                **self._at_common_time(run),
                "error": incomplete(run) or "",
                "target": str(self.goal),
            }
            for entry in self.entries
            for run in entry.runs
        ]
        for entry in self.entries:
            if entry.error and not any(map(incomplete, entry.runs)):
                rows.append({"method": entry.label, "family": entry.family, "error": entry.error})
        return rows

    def to_dataframe(self) -> DataFrame:
        """Return one row per method and seed, with the columns of comparison.csv."""
        import pandas

        return pandas.DataFrame(self.rows())

    def plot(
        self,
        metric: str | Sequence[str] | None = None,
        *,
        x: str = "seconds",
        ax: Axes | None = None,
    ) -> Axes:
        """Plot the curves of all runs, with one color per method, and return the axes.

        Args:
            metric: one or more columns of metrics.csv. Defaults to the target's metric.
            x: the horizontal axis: "seconds", "samples", "epoch", "steps" or "bytes".
            ax: the Matplotlib axes to draw on. Defaults to a new figure.
        """
        metric = metric or self.measure
        histories = {name: [run.metrics for run in runs] for name, runs in self.runs.items()}
        ax = plot_curves(histories, metric, x, ax)
        if metric == self.metric and self.has_target:
            ax.axhline(self.target, color="gray", linestyle="--", linewidth=1)
        return ax

    @property
    def runs(self) -> dict[str, list[Run]]:
        """The final runs by method. Repeated labels get their distinguishing settings appended."""
        labels = [entry.label for entry in self.entries]
        found: dict[str, list[Run]] = {}
        for entry in self.entries:
            parts = [entry.label]
            if labels.count(entry.label) > 1:
                parts += [f"{k} {v}" for k, v in {"lr": entry.rate, **entry.varying}.items()]
            if entry.runs:
                found.setdefault(", ".join(parts), []).extend(entry.runs)
        return found

    def _at_common_time(self, run: Run) -> dict[str, float]:
        if self.seconds is None:
            return {}
        row = evaluation_at(run, self.seconds)
        names = ("accuracy", "loss", self.metric)
        values = {f"{name}_at_common_seconds": row.get(name) for name in names}
        return {"common_seconds": self.seconds, **values}


def evaluation_at(run: Run, seconds: float) -> Metrics:
    """The last evaluation at or before that time."""
    return next((row for row in reversed(run.metrics) if row.seconds <= seconds), run.metrics[0])


def common_seconds(entries: Sequence[Entry]) -> float | None:
    """When the first of all runs that ended well was judged for the last time."""
    ends = [run.metrics[-1].seconds for e in entries for run in e.runs if not incomplete(run)]
    return min(ends, default=None)


def deviation(values: Sequence[float]) -> float:
    """The sample standard deviation; NaN of a single value."""
    with np.errstate(invalid="ignore", over="ignore"):  # Of runs that failed.
        return float(np.std(values, ddof=1)) if len(values) > 1 else math.nan
