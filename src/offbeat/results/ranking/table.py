"""The table of results of a comparison, which the terminal, reports, LaTeX and notebooks show."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from ...charts.model import EMPTY_CELL, Table
from ...charts.summary import Summary, format_alike
from ...experiments.description import Description, has_staleness
from ...experiments.metrics import advice_on_computing, available_metrics
from ...experiments.work import EQUAL_TIME_NOTE, untimed_differences, work_of
from ...runs.batch_losses import INCOMPARABLE_NOTE, LOSS_METRICS, are_incomparable, start_of
from ...runs.budget_rule import mixed_rule_notes
from ...runs.curves import (
    EPOCHS_FACT,
    PROGRESS_COLUMNS,
    UNMEASURED_MODES,
    caveats,
    extra_metric_names,
    failure_label,
    is_percent,
    metric_label,
    progress_axis,
)
from ...runs.edits import data_notes, machine_notes
from ...runs.naming import LR_SETTING, setting_label, value_words
from ...runs.origins import origin_of
from ...runs.outcome import barely_trained, shortfall_note
from ...runs.run import Run
from ...runs.setting_text import methods_text, setup_text, training_text, with_unit
from ...util.errors import Failure, failure_of
from ...util.long_lists import ShortLists
from ...util.notices import join_names
from ..rows.baselines import choose_baseline, matching_rows
from ..rows.columns import inner_of_rows
from ..rows.entries import Entry, evaluation_at, final_metrics, printed_names, rate_had_no_effect
from ..rows.inference import fixed_value
from ..rows.one_machine import ONE_MACHINE
from ..rows.target import Target, budget_thresholds
from .effects import MIN_SEEDS

GRID_EDGE_NOTE = "* at the edge of the grid: a better learning rate may lie outside it"
VALUE_EDGE_NOTE = "* at the edge of the grid: a better value may lie outside it"
FORMATS = {"loss_gap": "z.4f"}
"""Fixed formats of metrics. A script's gap to another method is often only rounding error."""

BEST_ACCURACY = "best_accuracy"
"""The column of the highest accuracy among a run's evaluations. Nothing is ranked by it."""
TARGET_COLUMNS = ("seconds_to_target", "epochs_to_target", "samples_to_target", "speedup")

Cell = tuple[str, float]
"""A table cell's text and sort value. If the value is NaN, a numeric text is used to sort."""
_BLANK: Cell = (EMPTY_CELL, math.nan)


@dataclass(frozen=True)
class Column:
    """A title, and a cell for each entry."""

    title: str
    cells: list[Cell]


class ResultsTable:
    """One row per entry (a method with its final runs), with means over seeds.

    Args:
        measure: the metric that the entries are compared on.
        split: the data split that they were evaluated on.
        goal: the target of the columns such as "seconds_to_target", if they are defined.
        seconds: a time at which they are also compared.
        baseline: the label of the entry that speedups refer to.
        unfinished: notes on the sweeps and comparisons that lack some of their runs.
        requested: the target that was asked for, whose metric the runs may lack.
        methods: the method of each entry. If there are several and no `baseline` is given, each
            entry refers to the baseline's rows with its own settings.

    Attributes:
        own: the names of the metrics that the problem or method added, other than `measure`.
        varying: the names of the settings that were tuned or allowed to differ.
        stopped_at: ["train_loss"] if a budget has a training loss, and otherwise [].
        axis: what progress is measured in: "seconds", or "epoch" if times are not comparable.
        to_target: the name of the column with the seconds or epochs to the target.
        has_target: whether `goal` was asked for. Otherwise, its columns appear only on request.
        thresholds: the accuracies and losses at which the budgets stop, if each has one.
    """

    def __init__(
        self,
        entries: Sequence[Entry],
        measure: str,
        split: str,
        goal: Target | None = None,
        seconds: float | None = None,
        baseline: str | None = None,
        unfinished: Sequence[str] = (),
        requested: Target | None = None,
        methods: Sequence[str] = (),
    ) -> None:
        self.unfinished, self._requested = unfinished, requested
        self.entries, self.measure, self.split = entries, measure, split
        self.goal, self.seconds = goal, seconds
        self.runs = [run for entry in entries for run in entry.runs]
        self.axis = progress_axis(self.runs)
        self.to_target = "seconds_to_target" if self.axis == "seconds" else "epochs_to_target"
        self.stopped_at = ["train_loss"] * any(r.description.stops_at_loss for r in self.runs)
        self._summaries = [entry.summaries() for entry in entries]
        self.baseline = choose_baseline(entries, baseline)
        self.methods = methods
        self._methods = () if baseline or self.baseline._record.is_baseline else methods
        is_requested = goal and requested and requested.metric == goal.metric
        self.has_target = bool(requested and is_requested and not requested.is_default)
        self.is_target_reached = self.has_target and any(entry.reached for entry in entries)
        self.thresholds = budget_thresholds(self.runs)
        self.has_two_clocks = len({run.mode in UNMEASURED_MODES for run in self.runs}) > 1
        last_rows = [final_metrics(run) for run in self.runs if run.metrics]
        self.own = [name for name in extra_metric_names(last_rows, split) if name != measure]
        self._metrics = dict.fromkeys([measure, "loss", "accuracy", *available_metrics(last_rows)])
        self.varying = list(dict.fromkeys(name for entry in entries for name in entry.varying))

    @cached_property
    def columns(self) -> dict[str, Column]:
        """Every column, by the name that selects it."""
        metrics = (name for name in self._metrics if name not in PROGRESS_COLUMNS)
        columns = {name: self._metric_column(name) for name in metrics}
        if BEST_ACCURACY not in columns:  # The user's own metric may have this name.
            columns[BEST_ACCURACY] = self._best_accuracy_column()
        columns |= self._cost_columns() | self._target_columns() | self._common_time_column()
        inner = inner_of_rows(self.entries, [entry.varying for entry in self.entries])
        for name in dict.fromkeys([*self.varying, *(name for each in inner for name in each)]):
            cells = [_setting_cell(entry, name) for entry in self.entries]
            short = ShortLists(text for text, _ in cells)
            columns[name] = Column(setting_label(name), [(short(t), value) for t, value in cells])
        return columns

    def baselines_of(self, entry: Entry) -> list[Entry]:
        """Return the rows that an entry with runs is measured against. The best of them counts."""
        pairs = [(e, name) for e, name in zip(self.entries, self._methods, strict=False) if e.runs]
        method = next((name for e, name in pairs if e is self.baseline), None)
        if others := [e for e, name in pairs if name != method]:
            return matching_rows(entry, [e for e, name in pairs if name == method], others)
        return [self.baseline]

    @property
    def time_columns(self) -> list[str]:
        """The default columns of times: to the target if it was reached, or else of whole runs."""
        if not self.is_target_reached:
            return [self.axis] if self.axis == "seconds" or self.thresholds else []
        has_speedup = len(self.entries) > 1 and self.axis == "seconds"
        return [self.to_target, "speedup"] if has_speedup else [self.to_target]

    def nonempty_columns(self, *names: str) -> list[str]:
        """Return the given names whose columns exist and are not empty, each column once."""
        if LR_SETTING in names:
            names = tuple(name for name in names if name != "lr")
        known = (name for name in dict.fromkeys(names) if name in self.columns)
        return [
            name
            for name in known
            if any(text != EMPTY_CELL for text, _ in self.columns[name].cells)
        ]

    def table(self, columns: Sequence[str] | None = None, notes: Sequence[str] = ()) -> Table:
        """Return a table of `columns` with a caption. Defaults to the non-empty main columns.

        Raises:
            ValueError: if a column does not exist.
        """
        # Without any run, the columns are not known, and the table shows only the failures.
        if self.runs and (unknown := set(columns or ()) - self.columns.keys()):
            name, known = next(iter(unknown)), ", ".join(self.columns)
            hint = f', or compare with target="{self.measure}"' if "_to_target" in name else ""
            hint = hint or advice_on_computing(name)
            raise ValueError(f"unknown column {name!r}; choose from {known}{hint}")
        tuned_on = self._requested.metric if self._requested else self.measure
        main_columns = ["lr", self.measure, tuned_on, "loss", *self.stopped_at, *self.own]
        main_columns += self.time_columns
        # The varied settings follow the method's label, and identify a row together with it.
        key_columns = self.varying if self._has_repeated_labels or not columns else []
        names = self.nonempty_columns(*key_columns, *(columns or [*main_columns, "sent"]))
        rows = [
            [entry.label, *(self.columns[name].cells[k][0] for name in names)]
            for k, entry in enumerate(self.entries)
        ]
        head = ["method", *(self.columns[name].title for name in names)]
        cell_text = " ".join(cell for row in rows for cell in row[1:])
        caption = self._caption(names, cell_text, notes)
        return Table("Final results", head, rows, caption, 1 + len(key_columns))

    def _caption(self, names: Sequence[str], cell_text: str, target_notes: Sequence[str]) -> str:
        """Explain the setup, the columns in `names`, and the marks in `cell_text`."""
        failures = [f"{e.label}: {e.error}" for e in self.entries if e.error and not e.runs]
        notes = filter(None, [self.few_seeds_note, *failures, *self.shortfall_notes])
        sentences = [self.setup, self.training, self.seeds_note, *(f"{note}." for note in notes)]
        sentences.append(self.latest_note(names))
        if self.goal and any(name.endswith(("target", "speedup")) for name in names):
            sentences += [f"Target: {self.goal.describe(self.split)}.", *target_notes]
        if self.axis != "seconds" and self.to_target in names:
            sentences.append(EPOCHS_FACT)
        if "speedup" in names:
            sentences.append(self.speedup_note)
        if {"seconds", "seconds_to_target", "speedup", "at"} & {*names} and self.equal_time_note:
            sentences.append(f"{self.equal_time_note}.")
        if "*" in cell_text:
            has_others = any(name in e._record.edges for e in self.entries for name in names)
            sentences.append(f"{VALUE_EDGE_NOTE if has_others else GRID_EDGE_NOTE}.")
        if "†" in cell_text:
            sentences.append(f"{self.ended_note}.")
        return " ".join(filter(None, sentences))

    def latest_note(self, names: Iterable[str]) -> str:
        """Return the sentence on those of the metrics that `node.record` gave, or ""."""
        recorded = {name for run in self.runs for name in run.description._latest}
        latest = join_names(metric_label(name) for name in names if name in recorded)
        return latest and f"For {latest}, a run has the latest recorded value, and not a mean."

    @cached_property
    def equal_time_note(self) -> str:
        """The note that simulated times ignore how the rows' problems differ, or ""."""
        firsts = (run for entry in self.entries for run in entry.runs[:1])
        works = (work_of(run.description) for run in firsts if run.mode == "simulated")
        return EQUAL_TIME_NOTE if untimed_differences(works) else ""

    @property
    def speedup_note(self) -> str:
        """The sentence that names the baseline."""
        k = self.entries.index(self.baseline)
        if all(self.baselines_of(e) == [self.baseline] for e in self.entries if e.runs):
            return f"Speedups refer to {self._names[k]}."
        return f"Speedups refer to the fastest row of {self._methods[k]} with matching settings."

    @property
    def _names(self) -> list[str]:
        """A name for each entry that identifies its row."""
        labels = [entry.label for entry in self.entries]
        return printed_names(self.entries) if self._has_repeated_labels else labels

    @property
    def _has_repeated_labels(self) -> bool:
        return len({entry.label for entry in self.entries}) < len(self.entries)

    @property
    def setup(self) -> str:
        """The methods behind custom names, and the problem, cluster, partition and budget."""
        runs = [(run.description, run.mode) for entry in self._described for run in entry.runs]
        return f"{self.methods_note} {setup_text(runs)}".lstrip()

    @property
    def _described(self) -> list[Entry]:
        """The rows with runs, without the baseline on one machine, which its label describes."""
        rows = [entry for entry in self.entries if entry.runs]
        return [entry for entry in rows if not entry.label.startswith(ONE_MACHINE)] or rows

    @property
    def methods_note(self) -> str:
        """The sentence that gives the method that all rows share, if their names do not, or ""."""
        rows: list[tuple[str, Description, list[str]]] = []
        for entry in self._described:
            # Rows that differ only in a varied setting share the start of their names.
            starts = (name for name in self.methods if entry.label.startswith(f"{name}, "))
            name = next(starts, entry.label) if entry._record.varied else entry.label
            rows.append((name, entry.runs[0].description, [*entry.varying, *entry._record.varied]))
        return methods_text(rows)

    @property
    def training(self) -> str:
        """The optimizer, batch size and schedule in sentences, without what has a column."""
        varied = {name for entry in self.entries for name in entry._record.varied}
        text = training_text([run.description for run in self.runs], {*self.varying, *varied})
        return f"{text} {self.tuning_note}".strip()

    @property
    def tuning_note(self) -> str:
        """The sentences that name the search, and say if rows were not tuned here."""
        searches = {entry._record.request.tune for entry in self.entries if entry.trials} - {""}
        sentences = [f"Tuning: {', '.join(sorted(searches))}."] if searches else []
        rows = [entry._record.request.is_inherited for entry in self.entries]
        if any(rows):
            subject = "The" if all(rows) else "Some"
            sentences.append(f"{subject} tuned values come from an earlier comparison.")
        return " ".join(sentences)

    @property
    def seeds_note(self) -> str:
        """The note that explains ± and counts the finished seeds, or "" for a single seed."""
        note = self.seeds and f"Mean ± standard deviation over {self.seeds}."
        return f"{note} {self.finished_note}." if self.finished_note else note

    @property
    def finished_note(self) -> str:
        """The note that counts the finished seeds of the rows in which others failed, or ""."""
        counts = join_names(
            f"{len(entry._averaged_runs)} of {len(entry.runs)} for {name}"
            for name, entry in zip(self._names, self.entries, strict=True)
            if 0 < len(entry._averaged_runs) < len(entry.runs)
        )
        return counts and f"Means include only finished runs: {counts}"

    @property
    def few_seeds_note(self) -> str:
        """The note that several entries share too few seeds for an interval, or else ""."""
        seeds = [{run.description.seed for run in e.runs} for e in self.entries if e.runs]
        if len(seeds) < 2 or len(set.intersection(*seeds)) >= MIN_SEEDS:
            return ""
        subject = {1: "One seed is", 2: "Two seeds are"}.get(max(map(len, seeds)))
        return f"{subject or 'Fewer than three shared seeds are'} too few to rank the methods"

    @property
    def seeds(self) -> str:
        """Text such as "3 seeds" or "3 seeds (SGD: 1 seed)", or "" for a single seed."""
        most = max(len(entry.runs) for entry in self.entries)
        fewer = join_names(
            f"{entry._shown_key}: {count} seed{'s' * (count > 1)}"
            for entry in self.entries
            if 0 < (count := len(entry.runs)) < most
        )
        return f"{most} seeds" + (f" ({fewer})" if fewer else "") if most > 1 else ""

    @property
    def shortfall_notes(self) -> list[str]:
        """Notes on missing runs, on runs that fell short, and on results that could mislead."""
        notes = list(self.unfinished)
        for name, entry in self._complete_entries():
            seeds = [{caveat.label: caveat for caveat in caveats(run)} for run in entry.runs]
            for label in dict.fromkeys(label for seed in seeds for label in seed):
                notes += shortfall_note(name, [seed.get(label) for seed in seeds])
        return notes + self.comparison_notes

    @cached_property
    def data_notes(self) -> list[str]:
        """The note that the rows have different data, unless that was asked for."""
        records = [entry._record for entry in self.entries]
        varied = [name for record in records for name in (*record.varied, *record.free)]
        return data_notes(self.runs, varied, [name for each in records for name in each.tuned])

    @cached_property
    def has_incomparable_losses(self) -> bool:
        """Whether the rows have batch sizes that give the loss different scales."""
        return are_incomparable(
            start_of(run.description, run.metrics, run.buffers) for run in self.runs
        )

    @property
    def is_ranked_by_time(self) -> bool:
        """Time ranks if a run reached the target, or if there is none and budgets stop at one."""
        return self.is_target_reached if self.has_target else bool(self.thresholds)

    @property
    def is_rankable(self) -> bool:
        """Whether the metric that would rank the rows has the same scale in all of them."""
        has_thresholds = self.is_ranked_by_time and not self.has_target
        metrics = [each.metric for each in self.thresholds] if has_thresholds else [self.measure]
        return set(metrics).isdisjoint(LOSS_METRICS) or not self.has_incomparable_losses

    @property
    def comparison_notes(self) -> list[str]:
        """Notes on the data, rows that barely trained, the tuning, and an unused target."""
        notes = list(self.data_notes)
        if self.has_incomparable_losses:
            notes.append(INCOMPARABLE_NOTE)
        untrained: list[str] = []
        for name, entry in self._complete_entries():
            count = sum(map(barely_trained, entry.runs))
            if count:
                seeds = f" ({count} of {len(entry.runs)} seeds)" if count < len(entry.runs) else ""
                untrained.append(name + seeds)
        if untrained:
            notes.append(f"{join_names(untrained)}: the model barely trained")
        for name, entry in zip(self._names, self.entries, strict=True):
            raised = sum(failure_of(trial.error).is_exception for trial in entry.trials)
            if raised and entry.runs:
                notes.append(
                    f"{name}: {raised} of {len(entry.trials)} trials raised an exception, which "
                    "may have changed the selected learning rate"
                )
            if rates := join_names(f"{rate:g}" for rate in entry.abandoned_rates):
                notes.append(
                    f"{name}: a final run diverged at learning rate {rates}, so all seeds were "
                    "trained again at a lower one"
                )
            if rate_had_no_effect(entry.trials):
                notes.append(
                    f"{name}: the learning rate had no effect on the trials' losses, as happens "
                    "if every parameter group has its own rate"
                )
        if fixed := sum(entry._is_untuned for entry in self.entries if entry.runs):
            rows = f" in {fixed} of {len(self.entries)} rows" if fixed < len(self.entries) else ""
            notes.append(
                f"The learning rate was not tuned{rows}; a scheduler such as OneCycleLR ignores "
                "it, and uses its own max_lr"
            )
        target = self._requested
        if target and not target.is_default and target.metric != self.measure:
            notes.append(
                f"The target has no effect, since the problem has no {metric_label(target.metric)}"
                f"; methods are compared on {metric_label(self.measure)}"
            )
        notes += self._untuned_notes() + self._effort_notes()
        return notes + mixed_rule_notes(self.runs) + machine_notes(self.runs)

    def _untuned_notes(self) -> list[str]:
        """Return a note if rows of comparisons with and without tuning were joined."""
        rows = [(name, e) for name, e in zip(self._names, self.entries, strict=True) if e.runs]
        # Loose runs and sweeps have no request, and their values may come from any tuning.
        untuned = join_names(n for n, e in rows if e._record.request.metric and not e._is_tuned)
        if untuned and any(entry._record.is_selected for _, entry in rows):
            return [f"{untuned}: not tuned, which favors the rows that were"]
        return []

    def _effort_notes(self) -> list[str]:
        """Return a note if rows that several comparisons tuned had unequal numbers of trials."""
        tuned = [entry for entry in self.entries if entry.trials and entry.runs]
        sources = {origin_of(entry.runs[0]).source for entry in tuned}
        if len(sources) < 2 or len({len(entry.trials) for entry in tuned}) < 2:
            return []
        rows = zip(self._names, self.entries, strict=True)
        counts = join_names(
            f"{len(e.trials)} for {name}" for name, e in rows if e.trials and e.runs
        )
        return [f"The rows were tuned with different numbers of trials: {counts}"]

    def _complete_entries(self) -> list[tuple[str, Entry]]:
        """Return the entries without an error, each with a name that identifies its row."""
        return [(name, e) for name, e in zip(self._names, self.entries, strict=True) if not e.error]

    @property
    def ended_note(self) -> str:
        """The note that explains †."""
        seconds = _format_seconds(self.seconds or 0)
        return f"† finished before {seconds} s; the final evaluation is shown"

    def summary(self, entry: Entry, key: str) -> Summary:
        """Return an entry's statistics over seeds for a column of `Entry.row` or a metric."""
        by_key = next(s for e, s in zip(self.entries, self._summaries, strict=True) if e is entry)
        last_values = (row.get(key) for run in entry._averaged_runs for row in run.metrics[-1:])
        return by_key[key] if key in by_key else Summary(last_values)

    def number(self, name: str, entry: Entry, run: Run) -> float:
        """Return a run's value in a column, or its entry's if the column has none for each seed.

        Raises:
            ValueError: if the column is not numeric.
        """
        text, value = self.columns[name].cells[self.entries.index(entry)]
        if name in self.varying and text != EMPTY_CELL and math.isnan(value):
            try:
                return float(text.removesuffix("*"))
            except ValueError:
                raise ValueError(f"{name} has the value {text}; choose a numeric column") from None
        return entry.row(run).get(name, _best_accuracy(run) if name == BEST_ACCURACY else value)

    def _column(self, title: str, cell: Callable[[Entry], Cell]) -> Column:
        return Column(title, [cell(entry) if entry.runs else _BLANK for entry in self.entries])

    def _metric_column(self, name: str) -> Column:
        """Return a metric's column. The main metric and the loss also show how runs failed."""
        summaries = [self.summary(entry, name).out_of(len(entry.runs)) for entry in self.entries]
        cells = _metric_cells(name, summaries, self.runs)
        for k, entry in enumerate(self.entries):
            is_interrupted = failure_of(entry.error) is Failure.INTERRUPTED
            problem = "interrupted" if is_interrupted else failure_label(entry.runs)
            has_diverged = any(failure_of(run.error) is Failure.DIVERGED for run in entry.runs)
            is_marked = name == self.measure or (name == "loss" and has_diverged)
            if is_marked and has_diverged and all(run.error for run in entry.runs):
                cells[k] = (problem, math.nan)
            elif (entry.error or problem) and entry.runs and is_marked:
                # Append the problem to the value, as in "91.0%, interrupted", or replace a blank.
                text, value = cells[k]
                cells[k] = (f"{text}, {problem or 'failed'}".removeprefix(f"{EMPTY_CELL}, "), value)
        return Column(metric_label(name, self.split), cells)

    def _best_accuracy_column(self) -> Column:
        summaries = [
            Summary(map(_best_accuracy, entry._averaged_runs)).out_of(len(entry.runs))
            for entry in self.entries
        ]
        title = f"best {metric_label('accuracy', self.split)}"
        return Column(title, _metric_cells("accuracy", summaries, self.runs))

    def _cost_columns(self) -> dict[str, Column]:
        """Return the columns of the learning rate, time, traffic, staleness and consensus."""

        def column(
            title: str,
            key: str,
            format_value: Callable[[float], str],
            applies: Callable[[Run], bool] = bool,
        ) -> Column:
            """Tabulate `key`. A cell is blank unless `applies` (default: always) to some run."""

            def cell(entry: Entry) -> Cell:
                summary = self.summary(entry, key)
                largest = max(summary.values, default=math.nan)
                value = largest if key == "staleness_max" else summary.mean
                is_shown = math.isfinite(value) and any(map(applies, entry.runs))
                return (format_value(value), value) if is_shown else _BLANK

            return self._column(title, cell)

        def is_stale(run: Run) -> bool:
            staleness = run.staleness
            return len(staleness) > 0 and has_staleness(
                run.description.family, int(staleness.max())
            )

        def has_samples(run: Run) -> bool:
            return not run.description.is_script

        def is_timed(run: Run) -> bool:
            # A replay follows the order of events, not their times.
            return run.seconds > 0 and run.mode != "replay" and len(run.trace.gradients) > 0

        megabytes = [Summary([self.summary(entry, "bytes").mean / 1e6]) for entry in self.entries]
        return {
            "lr": Column("learning rate", list(map(_rate_cell, self.entries))),
            "seconds": column("seconds", "seconds", "{:,.3f}".format),
            "epoch": column("epochs", "epoch", "{:,.2f}".format),
            "samples": column("samples", "samples", "{:,.0f}".format, has_samples),
            "steps": column(metric_label("steps", self.split), "steps", "{:,.0f}".format),
            "sent": Column("sent (MB)", _number_cells(megabytes, 3)),
            "staleness_mean": column("staleness mean", "staleness_mean", "{:.1f}".format, is_stale),
            "staleness_max": column("staleness max", "staleness_max", "{:.0f}".format, is_stale),
            "idle": column("idle share", "idle_share", "{:.0%}".format, is_timed),
            "consensus": column(
                "consensus distance",
                "consensus",
                # Identical parameters differ from their mean by rounding error.
                lambda value: "0" if value <= 1e-5 else f"{value:.2g}",
                lambda run: run.description.has_consensus,
            ),
        }

    def _target_columns(self) -> dict[str, Column]:
        if self.goal is None:
            # If no run improved, a target that only names a metric has no value.
            is_requested = self._requested and self._requested.metric == self.measure
            blank = Column("", [_BLANK] * len(self.entries))
            return dict.fromkeys(TARGET_COLUMNS, blank) if is_requested else {}
        threshold = self.goal.threshold

        def duration(unit: str) -> Column:
            summaries = [self.summary(entry, f"{unit}_to_target") for entry in self.entries]
            shortest = min((s.finite.mean for s in summaries if s.finite.mean > 0), default=1)

            def cell(entry: Entry) -> Cell:
                summary = self.summary(entry, f"{unit}_to_target")
                reached, seeds = len(summary.finite.values), len(entry.runs)
                count = f", {reached} of {seeds} seeds" if reached < seeds else ""
                text = format_duration(summary.finite, shortest) + count
                return text if reached else "not reached", summary.mean

            return self._column(f"{unit} to {threshold}", cell)

        def samples(entry: Entry) -> Cell:
            summary = self.summary(entry, "samples_to_target")
            return _BLANK if math.isnan(summary.mean) else (summary.text(",.0f"), summary.mean)

        unit = metric_label("samples", self.split)
        return {
            "seconds_to_target": duration("seconds"),
            "epochs_to_target": duration("epochs"),
            "samples_to_target": self._column(f"{unit} to {threshold}", samples),
            "speedup": self._column("speedup", self._speedup),
        }

    def _speedup(self, entry: Entry) -> Cell:
        rows = [entry, *filter(entry.is_timed_like, self.baselines_of(entry))]
        mean, *others = (self.summary(row, "seconds_to_target").mean for row in rows)
        base = min(filter(math.isfinite, others), default=0)
        is_defined = base > 0 and mean > 0
        return (f"{base / mean:.2f}\u00d7", base / mean) if is_defined else _BLANK

    def _common_time_column(self) -> dict[str, Column]:
        """Return the column "at": the main metric after `self.seconds`, if that is set."""
        if (seconds := self.seconds) is None:
            return {}
        summaries = [
            Summary(
                evaluation_at(run, seconds).get(self.measure) for run in entry._averaged_runs
            ).out_of(len(entry.runs))
            for entry in self.entries
        ]
        cells = _metric_cells(self.measure, summaries, self.runs)
        for k, entry in enumerate(self.entries):
            if any(run.metrics[-1].seconds < seconds for run in entry._averaged_runs):
                text, value = cells[k]
                cells[k] = (text + "†", value)
        title = f"{metric_label(self.measure)} at {_format_seconds(seconds)} s"
        return {"at": Column(title, cells)}


class TablePart(ResultsTable):
    """The rows of `part`, with the target, the common time and the speedups of `whole`.

    `rows` has the entry of `whole` for the label of each entry with runs.
    """

    def __init__(self, part: ResultsTable, whole: ResultsTable, rows: Mapping[str, Entry]) -> None:
        like = whole.entries[0]
        super().__init__(
            [
                replace(e, target=like.target, metric=like.metric, mode=like.mode)
                for e in part.entries
            ],
            whole.measure,
            part.split,
            whole.goal,
            whole.seconds,
            unfinished=part.unfinished,
            requested=whole._requested,
            methods=part.methods,
        )
        self._whole, self._rows = whole, rows
        self.has_target = whole.has_target
        self.is_target_reached = self.has_target and any(entry.reached for entry in self.entries)

    @property
    def speedup_note(self) -> str:
        return self._whole.speedup_note

    def _speedup(self, entry: Entry) -> Cell:
        return self._whole._speedup(self._rows[entry.label])


def format_duration(duration: Summary, shortest: float) -> str:
    """Format with two decimals, or more if two significant digits of `shortest` need them."""
    decimals = 1 - math.floor(math.log10(shortest)) if 0 < shortest < 0.1 else 2
    return duration.text(f".{decimals}f")


def _best_accuracy(run: Run) -> float:
    accuracies = (row.accuracy for row in run.metrics if not math.isnan(row.accuracy))
    return max(accuracies, default=math.nan)


def _metric_cells(metric: str, column: Sequence[Summary], runs: Sequence[Run]) -> list[Cell]:
    if (form := ".1%" if is_percent(metric, runs) else FORMATS.get(metric)) is None:
        return _number_cells(column, 4)
    return [_BLANK if math.isnan(each.mean) else (each.text(form), each.mean) for each in column]


def _number_cells(column: Sequence[Summary], digits: int) -> list[Cell]:
    texts = zip(format_alike(column, digits), column, strict=True)
    return [_BLANK if math.isnan(each.mean) else (text, each.mean) for text, each in texts]


def _setting_cell(entry: Entry, name: str) -> Cell:
    text = entry._shown_values.get(name)
    if text is None:
        text = fixed_value(entry, name) or EMPTY_CELL
    star = "*" if name in entry._record.edges else ""
    shown = with_unit(name, text)
    return value_words(name, shown) + star, math.nan if shown == text else float(text)


def _rate_cell(entry: Entry) -> Cell:
    if entry.rate is None or not entry.runs:
        is_interrupted = failure_of(entry.error) is Failure.INTERRUPTED
        return "interrupted" if is_interrupted else "failed", math.nan
    star = "*" if entry.at_edge else ""
    return _BLANK if math.isnan(entry.rate) else (f"{entry.rate:g}{star}", entry.rate)


def _format_seconds(seconds: float) -> str:
    return f"{seconds:.2f}" if seconds >= 0.1 else f"{seconds:.2g}"
