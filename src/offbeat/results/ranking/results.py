"""`Comparison`, the result of `compare` and `compare_runs`, with its tables and plots."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from html import escape
from typing import TYPE_CHECKING, Any, Literal

from ...charts.model import Table
from ...experiments.experiment import Experiment
from ...experiments.identity.input_record import edits_since
from ...experiments.metrics import available_metrics
from ...experiments.saved import LazyExperiment, held_experiment
from ...runs.curves import main_metric, plot_curves, progress_axis
from ...runs.edits import ORDER_NOTE, RESULT_NOTE, edit_notes
from ...runs.naming import LR_SETTING, settings_of
from ...runs.notes import merged_notes, notes_beyond_caveats
from ...runs.run import Run
from ...util.arguments import quoted
from ...util.errors import Failure, error_fields, failure_of
from ...util.frames import with_numbers
from ...util.long_lists import ShortLists
from ...util.notices import Note, NoteKind, join_names, of_kind, say
from ..rows.columns import inner_of_rows
from ..rows.entries import Entry as Entry
from ..rows.entries import Trial as Trial
from ..rows.entries import entry_names, evaluation_at, final_metrics, printed_names
from ..rows.failures import failure_notes
from ..rows.frames import WORKERS, completed, curve_rows, prefixed, text_settings
from ..rows.provenance import Record
from ..rows.target import DEFAULT_TARGET, Mode, Target, usable_target
from ..rows.target import incomplete as incomplete
from .answer import Standings
from .table import TARGET_COLUMNS, ResultsTable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

_IDENTITY = ("method", "family", "seed", "rate", "entry", "varied")
_RESERVED = (*_IDENTITY, "error", "error_kind", "target", "target_given", "shortfall")
"""Columns of comparison.csv. A custom metric with such a name is written as `final_NAME`."""

UNFINISHED = "The comparison is unfinished"


TuneFor = Literal["final", "time"]
"""The tuning objective: the final value of the target's metric, or the time to the target."""

Tune = Literal["grid", "race", "walk", "optuna", "none"]
"""The learning rate search: a grid, a race or a walk on that grid, Optuna, or no tuning."""


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The results of several methods, in the order in which they were given.

    Args:
        experiment: the shared settings before tuning. It lacks the selected learning rate, so
            start another experiment from `tuned_experiment` instead.
        rates: the union of the methods' starting grids or search ranges; empty without tuning.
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
    judged_on: Literal["validation", "test", "training"] = "test"
    interrupted: bool = False
    notes: Sequence[str] = ()
    metric: str = "accuracy"
    mode: Mode = "max"
    _is_default_target: bool = False
    _can_extend: bool = False
    _without_runs: Sequence[Record] = ()
    """The rows of a sweep that have no entry, since none of their cells left a run."""

    def __str__(self) -> str:
        answer = " ".join([self.answer, *self._edit_notes])
        return f"{self._table_beside(answer)}\n{answer}\n{self._effect_hint()}".rstrip()

    @property
    def _edit_notes(self) -> list[str]:
        """The `notes` that say that the code was edited between the runs, or may have been."""
        runs = [run for entry in self.entries for run in entry.runs]
        return [note for note in edit_notes(runs, [ORDER_NOTE, RESULT_NOTE]) if note in self.notes]

    def _effect_hint(self, source: str = "comparison") -> str:
        """Return the line that shows `offbeat.effect` on a varied setting, or "" if none varies."""
        for name in (name for entry in self.entries if entry.runs for name in entry.varied):
            if len({entry.varying[name] for entry in self.entries if name in entry.varied}) > 1:
                return f'For the effect of one setting, call offbeat.effect({source}, "{name}").'
        return ""

    def __repr__(self) -> str:
        parts = [f"methods={len(self.entries)}", f"seeds={self.seeds}"]
        if (table := self.summary).has_target:
            parts.append(f"target={str(self.goal)!r}")
        if table.is_target_reached:
            fastest = self._standings().fastest
            parts += [f"fastest={fastest.label!r}"] if fastest else []
        if self.interrupted:
            parts.append("interrupted=True")
        return f"Comparison({', '.join(parts)})"

    @property
    def goal(self) -> Target:
        """The target with its metric and direction."""
        is_default = self._is_default_target and self.target == DEFAULT_TARGET
        return Target(metric=self.metric, value=self.target, mode=self.mode, is_default=is_default)

    @property
    def measure(self) -> str:
        """The metric that runs are compared on: `metric`, or the loss if it was not recorded."""
        rows = [row for entry in self.entries for run in entry.runs for row in run.metrics]
        recorded_names = available_metrics(rows)
        if self.metric in recorded_names or not rows:
            return self.metric
        return "loss" if "loss" in recorded_names else main_metric(rows)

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
                **_abandoned_column(entry),
                **entry.identity,
                **{f"final_{k}" if k in _RESERVED else k: v for k, v in entry.row(run).items()},
                **self._at_common_time(run),
                **error_fields(incomplete(run) or ""),
                "target": str(self.goal),
                "shortfall": run.shortfall.label if run.shortfall else "",
                "target_given": not self.goal.is_default,
            }
            for entry in self.entries
            for run in entry.runs
        ]
        for entry in self._failed_without_run:
            row = {"method": entry.label, "family": entry.family, **error_fields(entry.error)}
            if failure_of(entry.error) is Failure.INTERRUPTED and entry.rate is not None:
                # A reader may find final runs that have finished since.
                row |= {"rate": entry.rate, "rate_at_edge": entry.at_edge, **entry.identity}
                row |= _abandoned_column(entry)
            rows.append({**row, **(entry.identity if entry.key else {})})
        return rows

    @property
    def _failed_without_run(self) -> list[Entry]:
        """The entries whose error none of their runs reports."""
        return [e for e in self.entries if e.error and not any(map(incomplete, e.runs))]

    @property
    def summary(self) -> ResultsTable:
        """The means over seeds, from which all tables take their columns."""
        return self._summary(self.goal if self.has_target else None)

    @property
    def ranked(self) -> ResultsTable:
        """Like `summary`, but for the runs' main metric if the target does not suit them.

        That is the case if they lack its metric, or if none reached the default target. As in a
        report, the columns on the target then refer to the best value that every run reaches.
        """
        runs = [run for entry in self.entries for run in entry.runs]
        asked = usable_target(self.goal, runs)
        goal = asked.resolve(runs)
        is_undefined = math.isnan(goal.value) or (math.isnan(asked.value) and len(runs) == 1)
        return self._summary(None if is_undefined else goal)

    @property
    def answer(self) -> str:
        """The method that reaches the target first, or else ends best, and how certain that is.

        An interval is for the difference of final values or the log ratio of times, paired by seed.
        The speedup itself is a ratio of means. A seed that missed the target counts with the length
        of its run. Each pair of rows has its own interval, so a row can be too close to call
        although a better one is not.
        """
        return self._standings().answer if self.runs else "No method has a result."

    @property
    def _unfinished(self) -> list[str]:
        if self.interrupted:
            return [Note(UNFINISHED, NoteKind.UNFINISHED)]
        return of_kind(NoteKind.UNFINISHED, self.notes)

    def _standings(self) -> Standings:
        table = self.ranked
        named = zip(table.entries, printed_names(self.entries), strict=True)
        entries = [replace(entry, label=name) for entry, name in named]
        return Standings(table=self._table_of(entries, table.goal))

    def _summary(self, goal: Target | None) -> ResultsTable:
        counts = Counter(entry.label for entry in self.entries)
        short = ShortLists(entry.label for entry in self.entries)
        entries: list[Entry] = []
        for entry, name in zip(self.entries, entry_names(self.entries), strict=True):
            if counts[entry.label] > 1 or entry.key:
                # Keep only the leading `Method(arguments)` of `Method(arguments), other settings`,
                # because the table has columns for the other settings.
                call = re.match(rf"{re.escape(entry.label)}\((\w+).*?\)(?=, |$)", name)
                # The name may instead start with an optimizer that is called like the method.
                flat = settings_of(entry.runs[0]) if entry.runs else {}
                name = call[0] if call and f"method.{call[1]}" in flat else entry.label
            entries.append(replace(entry, label=short(name)))
        return self._table_of(entries, goal)

    def _table_of(self, entries: list[Entry], goal: Target | None) -> ResultsTable:
        if goal is not None:
            entries = [
                replace(e, target=goal.value, metric=goal.metric, mode=goal.mode) for e in entries
            ]
        return ResultsTable(
            entries,
            goal.metric if goal else self.measure,
            self.judged_on,
            goal,
            self.seconds,
            unfinished=self._unfinished,
            requested=self.goal,
            methods=[entry.label for entry in self.entries],
        )

    def table(self, columns: Sequence[str] | None = None, *, baseline: str | None = None) -> Table:
        """Return one row per method, with a caption. A notebook displays it.

        Values are means and sample standard deviations over seeds, except for the maximum
        staleness. A dash is a figure that is 0 by construction, such as the staleness of local SGD.
        If a server updates the model, staleness is that of its updates, without the workers' local
        steps.

        "seconds" omits the last exchange, unlike the time to a target. A setting in `over` is
        marked as at the edge of its values only if it has at least three numbers.

        Args:
            columns: names such as "lr", "loss" or "seconds_to_target". Defaults to the main ones.
                "best_accuracy" is the highest among each run's evaluations, and never ranks rows.
            baseline: the name of the row that speedups refer to, such as a key of `runs`.

        Raises:
            ValueError: if a column is unknown, or needs a target that is missing or too hard.
        """
        comparison = self._with_baseline(baseline)
        results = comparison.summary if columns else comparison.ranked
        shown = results.nonempty_columns(*TARGET_COLUMNS)
        empty = [name for name in columns or () if name in TARGET_COLUMNS and name not in shown]
        if empty and not all(map(incomplete, results.runs)):
            raise ValueError(
                f"the column {empty[0]!r} needs a target that the runs reach; for the best value "
                f'that all reach, pass this result to compare_runs with target="{self.measure}"'
            )
        return results.table(columns)

    def _with_baseline(self, name: object) -> Comparison:
        """Return a copy in which speedups refer to the row with this name, if one is given."""
        if name is None:
            return self
        runs = self.runs
        if not isinstance(name, str) or name not in runs:
            choices = ", ".join(map(repr, runs))
            raise ValueError(f"unknown baseline {quoted(name)}; choose from {choices}")
        first = runs[name][0]
        entries = [
            replace(entry, _record=replace(entry._record, is_baseline=first in entry.runs))
            for entry in self.entries
        ]
        return replace(self, entries=entries, experiment=held_experiment(self))

    def _table_beside(self, answer: str) -> Table:
        """Return the `table`, without the caveats that `answer` repeats."""
        table = self.table()
        caption = table.note
        for note in filter(None, [self.ranked.few_seeds_note, *self.ranked.shortfall_notes]):
            if note in answer:
                caption = caption.replace(f" {note}.", "")
        return replace(table, note=caption)

    def _repr_html_(self) -> str:
        answer = self.answer
        table = self._table_beside(answer)
        hint = self._effect_hint()
        shown = table.note + answer
        html = table.html((note for note in self.remarks if note not in shown), answer)
        return f"{html}<p>{escape(hint, quote=False)}</p>" if hint else html

    @property
    def remarks(self) -> list[str]:
        """The failures, the `notes`, and the caveats of the tuning and of the final runs."""
        named = list(zip(printed_names(self.entries), self.entries, strict=True))
        remarks = [*failure_notes(self.entries), *self.summary.shortfall_notes, *self.notes]
        if edges := join_names(name for name, entry in named if entry.at_edge):
            remarks.append(f"the learning rate is at the edge of the grid for {edges}")
            if self._can_extend:
                remarks[-1] += " (raise extend to continue a grid past its edge)"
        by_run = {
            f"{name} seed {run.description.seed}": notes_beyond_caveats(run)
            for name, entry in named
            for run in entry.runs
        }
        return list(dict.fromkeys(remarks)) + merged_notes(by_run)

    def to_dataframe(self, *, numeric: bool = True, curves: bool = False) -> DataFrame:
        """Return one row per method and seed, with its settings and all final metrics.

        It has the columns of comparison.csv, the settings that differ inside methods and varied
        values, and always `cluster.workers` and `optimizer.lr`.
        Without a target, its times refer to 93% accuracy, and the column `target_given` is false.
        A metric that is named like another column is `metric.NAME`, also with `curves`.

        Args:
            numeric: whether a setting whose values are all numbers, or all booleans, gets a column
                of that type. Otherwise, its values are text.
            curves: whether to return one row per evaluation instead, with its run's settings.
        """
        import pandas

        inner = inner_of_rows(self.entries, [entry.varying for entry in self.entries])
        runs = [
            (completed(_run_columns(entry, run), own), run)
            for entry, own in zip(self.entries, inner, strict=True)
            for run in entry.runs
        ]
        if curves:
            rows = curve_rows((columns, run.metrics) for columns, run in runs)
        else:
            added = [(columns, final_metrics(run).as_dict()) for columns, run in runs]
            added += [(entry._shown_values, {}) for entry in self._failed_without_run]
            rows = [
                completed({**row, **columns}, metrics) | prefixed(metrics, columns)
                for row, (columns, metrics) in zip(self.rows(), added, strict=True)
            ]
        settings = [WORKERS, *(name for entry in self.entries for name in entry.varying)]
        settings += (name for own in inner for name in own)
        texts = text_settings(run.description for _, run in runs)
        return with_numbers(pandas.DataFrame(rows), settings, numeric, texts)

    def plot(
        self,
        metric: str | Sequence[str] | None = None,
        *,
        x: str | None = None,
        ax: Axes | None = None,
    ) -> Axes:
        """Plot each method's mean over seeds with a band of one standard deviation.

        Args:
            metric: one or more columns of metrics.csv. Defaults to the target's metric.
            x: the horizontal axis: "seconds", "samples", "epoch", "steps" or "bytes". Defaults to
                seconds, or to epochs if simulated times ignore the batch size.
            ax: the Matplotlib axes to draw on. Defaults to a new figure.
        """
        table = self.summary
        for note in (*table.data_notes, *self._edit_notes):
            say(note)
        targets = {self.metric: self.target} if table.has_target else {}
        x = x or progress_axis(run for entry in self.entries for run in entry.runs)
        return plot_curves(self.runs, metric or self.measure, x, ax, targets)

    @property
    def runs(self) -> dict[str, list[Run]]:
        """The final runs by method. Repeated labels get their distinguishing settings appended.

        Indexing, `in` and `get` also take a row's name in the table or the answer.
        """
        by_name = _RunsByName()
        by_name.comparison = self
        counts = Counter(entry.label for entry in self.entries)
        for name, entry in zip(entry_names(self.entries), self.entries, strict=True):
            if entry.runs:
                key = name if counts[entry.label] > 1 else entry.label
                by_name.setdefault(key, []).extend(entry.runs)
        return by_name

    def tuned_experiment(self, name: str | None = None) -> Experiment:
        """Return a row's experiment, with the values that tuning selected and its first seed.

        `simulate`, `run`, `LiveSimulation` and `run_sweep` take it in place of the method, and
        `compare_methods` in place of the problem. A notice says if you have since edited its
        method or optimizer.

        Args:
            name: a key of `runs`, or a row's name in the table or the answer. It is required if the
                comparison has several rows.

        Raises:
            ValueError: if the name is missing, or no row with that name has a final run.
        """
        runs = self.runs
        if not runs:
            raise ValueError("tuned_experiment: no row has a final run; see comparison.remarks")
        if name is None and len(self.entries) == 1:
            (name,) = runs
        if not isinstance(name, str) or name not in runs:
            choices = ", ".join(map(repr, runs))
            raise ValueError(
                f"tuned_experiment: name is {quoted(name)}; choose a row from {choices}"
            )
        for note in self._unfinished:
            say(note)
        record = next(entry._record for entry in self.entries if runs[name][0] in entry.runs)
        first = min(runs[name], key=lambda run: run.description.seed != record.request.first_seed)
        if edits := edits_since(first.inputs, first.experiment):
            say(f"the experiment of {name} uses today's code, in which {'; '.join(edits)}")
        if evaluator := record.varied.get("evaluator", record.request.evaluator):
            return replace(first.experiment, evaluator=evaluator)
        return first.experiment

    def _runs_named(self, name: str) -> list[Run]:
        """Return the runs of the only row that a table, answer or notice calls `name`, or []."""
        names = zip(self.entries, self.summary.entries, printed_names(self.entries), strict=True)
        rows = [entry for entry, row, printed in names if name in (entry.key, row.label, printed)]
        return rows[0].runs if len(rows) == 1 else []

    def _at_common_time(self, run: Run) -> dict[str, float]:
        """Return the CSV columns for a run's evaluation at `self.seconds`, the common time."""
        if self.seconds is None:
            return {}
        row = evaluation_at(run, self.seconds)
        names = ("accuracy", "loss", self.metric)
        values = {f"{name}_at_common_seconds": row.get(name) for name in names}
        return {"common_seconds": self.seconds, **values}


class _RunsByName(dict[str, list[Run]]):
    """Has one key for each row, but also finds a row by its other names."""

    comparison: Comparison | None = None

    def __missing__(self, name: str) -> list[Run]:
        if not (runs := name and self.comparison and self.comparison._runs_named(name)):
            raise KeyError(name)
        return runs

    def __contains__(self, name: Any) -> bool:
        return self.get(name) is not None

    def get(self, name: Any, default: Any = None, /) -> Any:
        try:
            return self[name]
        except KeyError:
            return default

    def __reduce__(self) -> tuple[type, tuple[object]]:
        """Pickle only the runs, since the comparison's experiment may not allow it."""
        return dict, (dict(self),)


def _abandoned_column(entry: Entry) -> dict[str, str]:
    text = " ".join(map(str, entry.abandoned_rates))
    return {"abandoned_rates": text} if text else {}


def _run_columns(entry: Entry, run: Run) -> dict[str, object]:
    """Return the settings that identify a run in a data frame."""
    about = run.description
    shared = {WORKERS: str(about.workers), LR_SETTING: about.learning_rate}
    return {"method": entry.label, "seed": about.seed, **shared, **entry._shown_values}


def common_seconds(entries: Sequence[Entry]) -> float | None:
    """Return the time of the last evaluation of the shortest complete run, or None."""
    ends = [run.metrics[-1].seconds for e in entries for run in e.runs if not incomplete(run)]
    return min(ends, default=None)
