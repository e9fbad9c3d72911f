"""The table of results of a comparison, which the terminal, reports, LaTeX and notebooks show."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..charts.model import NONE, Table
from ..charts.summary import Summary
from ..experiments.curves import AXES, FRACTIONS, failure, metric_label, own_metrics, recorded
from ..experiments.description import has_staleness
from ..experiments.naming import setting_label
from ..experiments.outcome import shortfall_note
from ..experiments.runs import Run
from ..experiments.setting_text import setup_text
from .entries import Entry, entry_names, evaluation_at, final_metrics
from .target import Target

EDGE = "* at the edge of the grid: a better learning rate may lie outside it"
BASELINES = ("AllReduceSGD", "SGD")
"""Default baselines, in order of preference. Without either, the first method is used."""

Cell = tuple[str, float]
"""A table cell's text and sort value. If the value is NaN, a numeric text is used to sort."""
_BLANK: Cell = (NONE, math.nan)


@dataclass(frozen=True)
class Column:
    """A title, and a cell for each entry."""

    title: str
    cells: list[Cell]


class ResultsTable:
    """One row per entry, with means over seeds.

    Args:
        measure: the metric that the entries are compared on.
        split: the data split that they were evaluated on.
        goal: the target, if the time to it is defined.
        seconds: a time at which they are also compared.
        baseline: the label of the entry that speedups refer to.

    Attributes:
        columns: every column, by the name that selects it.
        own: the names of the metrics that the problem or method added, other than `measure`.
        varying: the names of the settings that were tuned or allowed to differ.
    """

    def __init__(
        self,
        entries: Sequence[Entry],
        measure: str,
        split: str,
        goal: Target | None = None,
        seconds: float | None = None,
        baseline: str | None = None,
    ) -> None:
        self.entries, self.measure, self.split = entries, measure, split
        self.goal, self.seconds = goal, seconds
        self.runs = [run for entry in entries for run in entry.runs]
        self._summaries = [entry.summaries() for entry in entries]
        methods = [(e, run.description.method) for e in entries for run in e.runs[:1]]
        preferred = [e for name in BASELINES for e, method in methods if method == name]
        requested = [entry for entry in entries if entry.label == baseline]
        with_runs = [entry for entry, _ in methods]
        self.baseline = next(iter([*requested, *preferred, *with_runs, *entries]))
        finals = [final_metrics(run) for run in self.runs if run.metrics]
        self.own = [name for name in own_metrics(finals) if name != measure]
        names = dict.fromkeys([measure, "loss", "accuracy", *recorded(finals)])
        self.columns = {name: self._metric(name) for name in names if name not in AXES}
        self.columns |= self._costs() | self._to_target() | self._at_common_time()
        self.varying = list(dict.fromkeys(name for entry in entries for name in entry.varying))
        for name in self.varying:
            self.columns[name] = Column(
                setting_label(name), [(e.varying.get(name, NONE), math.nan) for e in entries]
            )

    def filled(self, *names: str) -> list[str]:
        """Return the given names whose columns exist and are not empty."""
        known = (name for name in dict.fromkeys(names) if name in self.columns)
        return [name for name in known if any(text != NONE for text, _ in self.columns[name].cells)]

    def table(self, columns: Sequence[str] | None = None, notes: Sequence[str] = ()) -> Table:
        """Return a table of `columns` with a caption. Defaults to the non-empty main columns.

        Raises:
            ValueError: if a column does not exist.
        """
        if unknown := set(columns or ()) - self.columns.keys():
            name = next(iter(unknown))
            raise ValueError(f"unknown column {name!r}; choose from {', '.join(self.columns)}")
        names = ["lr", self.measure, "loss", *self.own]
        if any(entry.reached for entry in self.entries):
            names.append("seconds_to_target")
            if len(self.entries) > 1:
                names.append("speedup")
        is_ambiguous = len({entry.label for entry in self.entries}) < len(self.entries)
        stub = self.varying if is_ambiguous or not columns else []  # These columns identify a row.
        names = self.filled(*stub, *(columns or [*names, "sent"]))
        rows = [
            [entry.label, *(self.columns[name].cells[k][0] for name in names)]
            for k, entry in enumerate(self.entries)
        ]
        head = ["method", *(self.columns[name].title for name in names)]
        text = " ".join(cell for row in rows for cell in row[1:])
        sentences = [self.setup, self.seeds_note, *(f"{note}." for note in self.shortfall_notes)]
        if self.goal and any(name.endswith(("target", "speedup")) for name in names):
            sentences += [f"Target: {self.goal.describe(self.split)}.", *notes]
        if "speedup" in names:
            sentences.append(f"Speedups refer to {self.baseline.label}.")
        if "*" in text:
            sentences.append(f"{EDGE}.")
        if "†" in text:
            sentences.append(f"{self.ended_note}.")
        note = " ".join(filter(None, sentences))
        return Table("Final results", head, rows, note, 1 + len(stub))

    @property
    def setup(self) -> str:
        """The problem, cluster, partition and budget, in sentences."""
        about = [(run.description, run.mode) for run in self.runs]
        return setup_text(about, labels=[entry.label for entry in self.entries])

    @property
    def seeds_note(self) -> str:
        """The note that explains ±, or "" for a single seed."""
        seeds = max(len(entry.runs) for entry in self.entries)
        return f"Mean ± standard deviation over {seeds} seeds." if seeds > 1 else ""

    @property
    def shortfall_notes(self) -> list[str]:
        """A note for each entry with a run that fell short of its budget or target."""
        is_ambiguous = len({entry.label for entry in self.entries}) < len(self.entries)
        names = entry_names(self.entries) if is_ambiguous else [e.label for e in self.entries]
        named = zip(names, self.entries, strict=True)
        return [
            note
            for name, entry in named
            if not entry.error
            for note in shortfall_note(name, [run.shortfall for run in entry.runs])
        ]

    @property
    def ended_note(self) -> str:
        """The note that explains †."""
        return f"† finished before {_seconds(self.seconds or 0)} s; the final evaluation is shown"

    def summary(self, entry: Entry, key: str) -> Summary:
        """Return an entry's statistics over seeds for a column of `Entry.row` or a metric."""
        by_key = next(s for e, s in zip(self.entries, self._summaries, strict=True) if e is entry)
        finals = (row.get(key) for run in entry.runs for row in run.metrics[-1:])
        return by_key[key] if key in by_key else Summary(finals)

    def _column(self, title: str, cell: Callable[[Entry], Cell]) -> Column:
        return Column(title, [cell(entry) if entry.runs else _BLANK for entry in self.entries])

    def _metric(self, name: str) -> Column:
        """Return a metric's column. The main metric and the loss also show how runs failed."""
        cells = _metric_cells(name, [self.summary(entry, name) for entry in self.entries])
        for k, entry in enumerate(self.entries):
            ending = "interrupted" if entry.error == "interrupted" else failure(entry.runs)
            if ending.endswith("diverged") and name in (self.measure, "loss"):
                cells[k] = (ending, math.nan)
            elif (entry.error or ending) and entry.runs and name == self.measure:
                text = f"{cells[k][0]}, {ending or 'failed'}".removeprefix(f"{NONE}, ")
                cells[k] = (text, cells[k][1])
        return Column(metric_label(name, self.split), cells)

    def _costs(self) -> dict[str, Column]:
        """Return the columns of the learning rate, time, traffic, staleness and consensus."""

        def column(
            title: str,
            key: str,
            text: Callable[[float], str],
            applies: Callable[[Run], bool] = bool,
        ) -> Column:
            def cell(entry: Entry) -> Cell:
                summary = self.summary(entry, key)
                value = max(summary.values) if key == "staleness_max" else summary.mean
                is_shown = math.isfinite(value) and any(map(applies, entry.runs))
                return (text(value), value) if is_shown else _BLANK

            return self._column(title, cell)

        def is_stale(run: Run) -> bool:
            stale = run.staleness
            return len(stale) > 0 and has_staleness(run.description.family, stale.max())

        def has_samples(run: Run) -> bool:
            return not run.description.is_script

        def is_timed(run: Run) -> bool:
            # A replay follows the order of events, not their times.
            return run.seconds > 0 and run.mode != "replay" and len(run.trace.gradients) > 0

        return {
            "lr": Column("learning rate", list(map(_rate, self.entries))),
            "seconds": column("seconds", "seconds", "{:,.3f}".format),
            "samples": column("samples", "samples", "{:,.0f}".format, has_samples),
            "steps": column(metric_label("steps", self.split), "steps", "{:,.0f}".format),
            "sent": column("sent (MB)", "bytes", _megabytes),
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

    def _to_target(self) -> dict[str, Column]:
        if self.goal is None:
            return {}

        def seconds(entry: Entry) -> Cell:
            summary = self.summary(entry, "seconds_to_target")
            if reached := len(summary.finite.values):
                text = f"{reached} of {len(entry.runs)} seeds"
                return duration(summary) if reached == len(entry.runs) else text, summary.mean
            return "not reached", math.nan

        def samples(entry: Entry) -> Cell:
            summary = self.summary(entry, "samples_to_target")
            return _BLANK if math.isnan(summary.mean) else (summary.text(",.0f"), summary.mean)

        def speedup(entry: Entry) -> Cell:
            base, mean = (self.summary(e, "seconds_to_target").mean for e in (self.baseline, entry))
            return (f"{base / mean:.2f}\u00d7", base / mean) if base > 0 and mean > 0 else _BLANK

        unit = metric_label("samples", self.split)
        return {
            "seconds_to_target": self._column(f"seconds to {self.goal.threshold}", seconds),
            "samples_to_target": self._column(f"{unit} to {self.goal.threshold}", samples),
            "speedup": self._column("speedup", speedup),
        }

    def _at_common_time(self) -> dict[str, Column]:
        if (seconds := self.seconds) is None:
            return {}
        summaries = [
            Summary(evaluation_at(run, seconds).get(self.measure) for run in entry.runs)
            for entry in self.entries
        ]
        cells = _metric_cells(self.measure, summaries)
        for k, entry in enumerate(self.entries):
            if any(run.metrics[-1].seconds < seconds for run in entry.runs):
                text, value = cells[k]
                cells[k] = (text + "†", value)
        return {"at": Column(f"{metric_label(self.measure)} at {_seconds(seconds)} s", cells)}


def duration(seconds: Summary) -> str:
    """Format seconds with two decimals, or more if two significant digits need them."""
    decimals = 1 - math.floor(math.log10(seconds.mean)) if 0 < seconds.mean < 0.1 else 2
    return seconds.text(f".{decimals}f")


def _metric_cells(metric: str, column: Sequence[Summary]) -> list[Cell]:
    """Format a metric with equally many decimals in each row, unless magnitudes differ widely."""
    typical = statistics.median([abs(s.mean) for s in column if 1e-4 <= abs(s.mean) < 1e6] or [1])

    def text(stats: Summary) -> str:
        if metric in FRACTIONS:
            return stats.text(".1%")
        if stats.mean and not 1e-4 <= abs(stats.mean) < 1e6:
            return stats.text(".3g")
        # Show four digits of the column's median, unless this value is over 100 times off.
        size = min(max(typical, abs(stats.mean) / 100), 100 * abs(stats.mean) or typical)
        return stats.text(f",.{max(0, 3 - math.floor(math.log10(size)))}f")

    return [_BLANK if math.isnan(stats.mean) else (text(stats), stats.mean) for stats in column]


def _rate(entry: Entry) -> Cell:
    if entry.rate is None or not entry.runs:
        return "interrupted" if entry.error == "interrupted" else "failed", math.nan
    star = "*" if entry.at_edge else ""
    return _BLANK if math.isnan(entry.rate) else (f"{entry.rate:g}{star}", entry.rate)


def _megabytes(count: float) -> str:
    return format(count / 1e6, ".2g" if 0 < count < 1e6 else ",.1f")


def _seconds(seconds: float) -> str:
    return f"{seconds:.2f}" if seconds >= 0.1 else f"{seconds:.2g}"
