"""One method of a comparison: its tuning runs and its final runs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap

from ...charts.summary import Summary
from ...experiments.metrics import REQUIRED_COLUMNS
from ...runs.curves import UNMEASURED_MODES
from ...runs.naming import LR_SETTING, Group, group_runs, value_key, without_replaced
from ...runs.outcome import artifacts_of
from ...runs.run import Metrics, Run
from ...runs.setting_text import with_units
from ...util.errors import Failure, failure_of
from ...util.fields import have_equal_fields
from ...util.long_lists import ShortLists
from .provenance import Record
from .settings import Settings, settings_as_text
from .target import Mode, Target

_UNEVALUATED = Metrics.from_dict(dict.fromkeys(REQUIRED_COLUMNS))
"""Stands in for the last evaluation of a run that has none."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One tuning run: a method, learning rate and seed, evaluated on the validation set.

    Args:
        value: final value of the target's metric, if that is not accuracy.
        mode: whether lower ("min") or higher ("max") is better for `value`.
        seconds_to_target: when tuning for time, the time to the target; None if not reached.
        settings: the other tuned settings, as pairs of a name and a value.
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
    settings: Settings = ()
    _has_rising_loss: bool = field(default=False, repr=False, compare=False)
    """Whether the loss ended above its start."""
    _first_loss: float = field(default=math.nan, repr=False, compare=False)
    """The validation loss at its start."""
    _initial_loss: float = field(default=math.nan, repr=False, compare=False)
    """The training loss at its start, if that was evaluated."""
    _has_statistics: bool = field(default=False, repr=False, compare=False)
    """Whether its model has batch norm statistics."""

    __eq__ = have_equal_fields

    @property
    def score(self) -> tuple[float, float]:
        """The target metric, then negative loss. Higher is better, and failed runs rank last."""
        is_finite = math.isfinite(self.loss + (self.value or 0))  # Tests both numbers at once.
        if self.error is not None or not is_finite:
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
        varying: this entry's value of each setting that differs between entries, as text.
        metric: the name of the target's metric.
        mode: whether lower ("min") or higher ("max") values of `metric` are better.
        key: if the comparison varied settings, the name of this entry's folders and trials.
        varied: the names in `varying` that define the entry. Tuning chose the other values.
        abandoned_rates: the higher learning rates at which a walk's final runs diverged.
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
    key: str = ""
    varied: Sequence[str] = ()
    abandoned_rates: Sequence[float] = ()
    _is_untuned: bool = False
    """Whether only one learning rate was tried because the scheduler overrides it."""
    _record: Record = field(default=Record(), compare=False)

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

    @property
    def tuned(self) -> dict[str, str]:
        """The settings in `varying` whose values were selected by tuning."""
        return {name: text for name, text in self.varying.items() if name not in self.varied}

    @property
    def _is_tuned(self) -> bool:
        """Whether trials selected `rate` and `tuned`, here or in an earlier comparison."""
        return bool(self.trials) or self._record.request.is_inherited

    @property
    def _tried_rate(self) -> float | None:
        """`rate`, or the best trial's if a walk selected one between its trials."""
        rates = [trial.rate for trial in self.trials]
        if self._record.request.tune != "walk" or self.rate is None or self.rate in rates:
            return self.rate
        stable = (trial for trial in self.trials if math.isfinite(trial.score[0]))
        best = max(
            stable, key=lambda t: (-(t.seconds_to_target or math.inf), t.score), default=None
        )
        return self.rate if best is None else best.rate

    @property
    def _shown_values(self) -> dict[str, str]:
        """`varying` without the arguments that tuning or another varied setting replaced."""
        replaced = [*self.varying, *(name for t in self.trials[:1] for name, _ in t.settings)]
        if self._is_tuned or self.rate is None:
            replaced.append(LR_SETTING)
        return {name: without_replaced(name, text, replaced) for name, text in self.varying.items()}

    @property
    def _shown_key(self) -> str:
        """`key` with the `_shown_values`, or else the label."""
        key = self.key
        for part in starmap(value_key, self._record.varied.items()):
            if key and part not in key:  # Its directory gained this setting later.
                key += f", {part}"
        for name, text in self._shown_values.items():
            key = key.replace(self.varying[name], text)
        return key or self.label

    @property
    def identity(self) -> dict[str, str]:
        """The columns of comparison.csv that hold `varying`, `key` and `varied`."""
        key_columns = {"entry": self.key, "varied": " ".join(self.varied)} if self.key else {}
        return {**key_columns, **self.varying}

    def row(self, run: Run) -> dict[str, float]:
        """Return the results of one final run, keyed by CSV column."""
        last, reached = final_metrics(run), self.goal.first(run)
        staleness = run.staleness
        return {
            "accuracy": last.accuracy,
            "loss": last.loss,
            "seconds": run.seconds,
            "samples": last.samples,
            "seconds_to_target": reached.seconds if reached else math.nan,
            "samples_to_target": reached.samples if reached else math.nan,
            "epochs_to_target": reached.epoch if reached else math.nan,
            "bytes": last.bytes,
            "staleness_mean": float(staleness.mean()) if len(staleness) else 0.0,
            "staleness_max": int(staleness.max()) if len(staleness) else 0,
            "idle_share": 1.0 - float(run.busy.mean()),
            "consensus": last.consensus,
            **last.extra,
            self.metric: last.get(self.metric),
        }

    @property
    def _averaged_runs(self) -> list[Run]:
        """The runs that finished. If none did, a single run or those that did not diverge."""
        finished = [run for run in self.runs if not run.error]
        if finished or len(self.runs) == 1:
            return finished or self.runs
        return [run for run in self.runs if failure_of(run.error) is not Failure.DIVERGED]

    def summaries(self) -> dict[str, Summary]:
        """Return the statistics of each column of `row`, over the seeds that finished.

        The columns on reaching the target have all seeds, with NaN for those that missed it.
        """
        rows = {run: self.row(run) for run in self.runs}
        summaries: dict[str, Summary] = {}
        for key in dict.fromkeys(key for row in rows.values() for key in row):
            runs = self.runs if key.endswith("_to_target") else self._averaged_runs
            summaries[key] = Summary(rows[run].get(key, math.nan) for run in runs)
        return summaries

    def mean(self) -> dict[str, float]:
        """Return the means of `summaries`; time to target is NaN if any seed missed it."""
        if not (summaries := self.summaries()):
            return {}
        means = {key: summary.mean for key, summary in summaries.items()}
        return means | {"staleness_max": max(summaries["staleness_max"].values, default=math.nan)}

    def spread(self) -> dict[str, float]:
        """Return the sample standard deviations of `summaries`; NaN with one seed."""
        return {key: summary.deviation for key, summary in self.summaries().items()}

    def is_timed_like(self, other: Entry) -> bool:
        """Return False if one has wall-clock times and the other simulated or predicted ones."""
        return len({run.mode in UNMEASURED_MODES for run in (*self.runs, *other.runs)}) < 2

    @property
    def can_mislead(self) -> bool:
        """Whether a run is marked as an artifact of its setup, such as "never averaged"."""
        return any(map(artifacts_of, self.runs))

    @property
    def reached(self) -> int:
        """The number of runs that reached the target."""
        return sum(self.goal.first(run) is not None for run in self.runs)


def trials_by_point(trials: Iterable[Trial]) -> list[list[Trial]]:
    """Group the trials that differ only in their seed."""
    # Optuna may propose the same values twice, which must not count their seeds twice.
    groups: dict[object, dict[int, Trial]] = {}
    for trial in trials:
        point = (trial.rate, *settings_as_text(trial.settings).items())
        groups.setdefault(point, {})[trial.seed] = trial
    return [list(by_seed.values()) for by_seed in groups.values()]


def rate_had_no_effect(trials: Iterable[Trial]) -> bool:
    """Return whether the finished trials that differ only in their rate have one finite loss."""
    groups: dict[object, dict[float, float]] = {}
    for trial in trials:
        if failure_of(trial.error) in (Failure.NONE, Failure.DIVERGED):
            key = (trial.seed, *settings_as_text(trial.settings).items())
            groups.setdefault(key, {})[trial.rate] = trial.score[1]
    losses = [list(by_rate.values()) for by_rate in groups.values() if len(by_rate) > 1]
    return bool(losses) and all(-math.inf < min(each) == max(each) for each in losses)


def in_listed_order(entries: Sequence[Entry]) -> list[Entry]:
    """Sort entries as their sweep or comparison listed them, unless the user has reordered them."""
    if are_reordered(entries):
        return list(entries)
    return sorted(entries, key=lambda entry: entry._record.position)


def are_reordered(entries: Sequence[Entry]) -> bool:
    indices = [entry._record.index for entry in entries]
    return indices != sorted(indices)


def tuned_settings(entries: Iterable[Entry]) -> list[str]:
    """Return the settings that names omit: those that were tuned, if others were varied."""
    rows = (entry for entry in entries if entry.key or (entry.varied and entry._is_tuned))
    return [name for entry in rows for name in (LR_SETTING, *entry.tuned)]


def entry_names(entries: Sequence[Entry]) -> list[str]:
    """Return the name of each entry in `Comparison.runs` and in legends."""
    pairs = zip(entries, _groups(entries), strict=True)
    return [group.name if group else entry._shown_key for entry, group in pairs]


def printed_names(entries: Sequence[Entry]) -> list[str]:
    """Like `entry_names`, but with the values as a table's columns show them."""
    short = ShortLists(entry._shown_key for entry in entries)
    keys = [short(entry._shown_key) for entry in entries]
    names: list[str] = []
    for entry, key, group in zip(entries, keys, _groups(entries), strict=True):
        if group is None or (group.version and entry.key and keys.count(key) == 1):
            names.append(with_units(key, entry.varying))
        else:
            names.append(with_units(group.name, group.values))
    return names


def _groups(entries: Sequence[Entry]) -> list[Group | None]:
    """Return the group of each entry's first run, if it has one."""
    with_runs = [entry for entry in entries if entry.runs]
    tuned = tuned_settings(entries)
    groups = group_runs(
        [e.runs[0] for e in with_runs], [e.label for e in with_runs], tuned=tuned, by_problem=False
    )
    # `group.members` holds indices into `with_runs`. Entries are not hashable, so use their ids.
    by_entry = {id(with_runs[k]): group for group in groups for k in group.members}
    return [by_entry.get(id(entry)) for entry in entries]


def final_metrics(run: Run) -> Metrics:
    """Return a run's last evaluation.

    For a user's script, each custom metric has its last logged value instead, because the rank that
    logs it may finish before the others.
    """
    rows = run.metrics if run.description.is_script and not run.error else []
    last_logged = {k: v for row in rows for k, v in row.extra.items() if not math.isnan(v)}
    last = (run.metrics or [_UNEVALUATED])[-1]
    return replace(last, extra={**last.extra, **last_logged})


def evaluation_at(run: Run, seconds: float) -> Metrics:
    """Return the last evaluation at or before `seconds`, or else the first evaluation."""
    return next((row for row in reversed(run.metrics) if row.seconds <= seconds), run.metrics[0])
