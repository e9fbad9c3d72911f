"""The terminal tables of a comparison, and the notes that are printed below them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rich.markup import escape
from rich.table import Table

from ..charts.model import EMPTY_CELL
from ..compare import Comparison, Entry
from ..compare.storage.directory import write_csv as write_csv
from ..results.ranking.results import common_seconds
from ..results.ranking.table import GRID_EDGE_NOTE, VALUE_EDGE_NOTE, ResultsTable
from ..results.rows.entries import printed_names
from ..results.rows.failures import failure_notes
from ..results.rows.target import METRIC_MODES
from ..runs.curves import EPOCHS_NOTE
from ..runs.naming import LR_SETTING
from ..util.notices import for_caller, join_names
from .columns import Column, fit_tables

_COST_COLUMNS = ("sent", "staleness_mean", "staleness_max", "idle", "consensus")
_FAILURE_TEXT = re.compile(r"(\d+ of \d+ )?(failed|interrupted|diverged|seeds|not reached)$")


def comparison_tables(comparison: Comparison, width: int = 130) -> list[Table]:
    """Return one row per method, split into as few tables as fit in `width`."""
    table = comparison.ranked
    entries = table.entries
    row_headers = [Column(title="method", cells=[escape(entry.label) for entry in entries])]
    row_headers += [
        Column(
            title=name.replace(".", ".\n"),
            cells=[escape(text.replace(EMPTY_CELL, "")) for text, _ in table.columns[name].cells],
        )
        for name in table.varying
    ]
    names = [] if LR_SETTING in table.varying else ["lr"]
    names += [table.measure, comparison.measure, *table.stopped_at]
    names += _at_column(comparison, table)
    names += [table.to_target, "samples_to_target"] if table.has_target else []
    names += [] if table.is_target_reached else table.time_columns
    names += [*table.own, *_COST_COLUMNS]
    present = [table.columns[name] for name in table.nonempty_columns(*names)]
    columns = [
        Column(
            title=escape(column.title).replace(" ", "\n", 1),
            cells=[
                _FAILURE_TEXT.sub(r"[red]\g<0>[/red]", text.replace(EMPTY_CELL, "-"))
                for text, _ in column.cells
            ],
        )
        for column in present
    ]
    return fit_tables(row_headers, columns, width)


def _at_column(comparison: Comparison, table: ResultsTable) -> list[str]:
    """Return ["at"], the main metric at a common time, if times are comparable or one was set."""
    is_set = comparison.seconds != common_seconds(comparison.entries)
    return table.nonempty_columns("at") if table.axis == "seconds" or is_set else []


def footnotes(comparison: Comparison) -> list[str]:
    """Return notes that explain the table's symbols and missing results."""
    notes: list[str] = []
    entries, table = comparison.entries, comparison.ranked
    if table.seeds:
        notes.append(
            f"± is the sample standard deviation over {table.seeds}; values are "
            "means over the seeds, except for the maximum staleness"
        )
    if table.finished_note:
        notes.append(table.finished_note)
    notes += [*rate_notes(entries), *table.shortfall_notes]
    if table.axis != "seconds":
        notes.append(EPOCHS_NOTE)
    elif table.equal_time_note:
        notes.append(table.equal_time_note)
    if _at_column(comparison, table) and any("†" in text for text, _ in table.columns["at"].cells):
        notes.append(table.ended_note)
    if table.has_target:
        goal = comparison.goal.describe(comparison.judged_on)
        named = list(zip(printed_names(entries), entries, strict=True))
        if never := join_names(name for name, e in named if e.runs and not e.reached):
            notes.append(f"not reached: {never} did not reach {goal} within the budget")
        if never and not any(entry.reached for entry in entries):
            advice = "use --target to choose another target"
            if table.measure in METRIC_MODES:
                advice += (
                    f"; --target {table.measure} selects the best value that every run reaches"
                )
            notes.append(advice)
        if sometimes := join_names(name for name, e in named if 0 < e.reached < len(e.runs)):
            notes.append(f"{sometimes} reached {goal}, but not on every seed")
    if custom_metrics := ", ".join(table.columns[name].title for name in table.own):
        notes.append(f"{custom_metrics}: the last value of each run, not a mean over training")
    return list(dict.fromkeys([*notes, *comparison.notes]))


def rate_notes(entries: Sequence[Entry]) -> list[str]:
    """Return notes on learning rate tuning and failed methods."""
    notes: list[str] = []
    if any(entry.at_edge for entry in entries):
        advice = for_caller("raise extend, or widen rates", "raise --extend, or widen --rates")
        notes.append(f"{GRID_EDGE_NOTE}; {advice}")
    if any(name in entry._record.edges for entry in entries for name in entry.tuned):
        notes.append(f"{VALUE_EDGE_NOTE}; widen {for_caller('over', '--over')}")
    return notes + failure_notes(entries)
