"""Template data for the HTML report's ranking table, table of runs, and notes.

A `Ranking` holds the runs of one problem. Its `table` has an entry for each *series*, which is a
set of runs that differ only in their seed. A cell is a pair of its text and its value for sorting.
Among the columns, `measure` is the main metric, `own` lists the custom metrics, and
`varying` the settings that differ between entries. `nonempty_columns` drops the empty columns.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from ...results.ranking.table import ResultsTable
from ...results.reading.rankings import Ranking
from ...results.rows.target import CHOSEN_TARGET_NOTE, incomplete
from ...runs.curves import EPOCHS_NOTE
from ...runs.naming import LR_SETTING
from ...runs.outcome import stop_text

SHOWN_METHODS = 4
"""The number of top methods whose curves are shown initially, in addition to the baseline.

If the runs differ in a setting, all are shown, since each of its values matters to the reader.
"""

MODES = {
    "simulated": "simulated, virtual time",
    "processes": "real processes, wall time",
    "loop": "your script, wall time",
    "predicted": "your script, predicted time",
    "replay": "replay of a real run, wall time",
}
COSTS = {
    "seconds": "until the last gradient was computed",
    "samples": "training samples processed by all workers",
    "steps": "gradients applied, by all nodes",
    "sent": "bytes of all messages",
    "staleness_mean": "optimizer steps between a gradient's snapshot and its use",
    "staleness_max": "optimizer steps between a gradient's snapshot and its use",
    "idle": "fraction of worker time not spent computing",
    "consensus": "root mean square distance of the workers' parameters to their mean",
}
"""The last columns of the table of runs, with their explanations."""


def ranking_view(ranking: Ranking) -> dict[str, Any]:
    """Return the opening table, with the best method first."""
    table = ranking.table
    is_timed = table.axis == "seconds"
    # What ranks the rows comes first.
    if table.is_target_reached:
        first = [*table.time_columns, "samples_to_target"]
    else:
        first = table.time_columns if table.thresholds else [table.measure, *table.time_columns]
    metrics = (table.measure, *table.stopped_at, *table.own)
    names = table.nonempty_columns(*first, *metrics, *table.varying, "lr", "sent")
    baselines = [row for e in table.entries if e.runs for row in table.baselines_of(e)]
    tuned = [name for entry in ranking.tuned for name in (LR_SETTING, *entry.tuned)]
    shows_all = any(each.group.values.keys() - {"method", *tuned} for each in ranking.named)
    columns = [table.columns[name] for name in names]
    notes = [table.seeds_note, "" if is_timed else EPOCHS_NOTE, *ranking.notes]
    notes.append(table.latest_note(names))
    if table.has_target and ranking.is_chosen:
        notes.append(f"{CHOSEN_TARGET_NOTE} Set target to choose another.")
    if "speedup" in names and len(set(map(id, baselines))) > 1:
        notes.append(table.speedup_note)
    return {
        "notes": list(filter(None, notes)),
        "columns": ["rank", *(column.title for column in columns)],
        "rows": [
            {
                "name": entry.label,
                "series": k,
                "baseline": entry in baselines and len(ranking.groups) > 1 and is_timed,
                "unfinished": sum(bool(incomplete(run)) for run in entry.runs),
                "shown": shows_all or place <= SHOWN_METHODS or entry in baselines,
                "cells": [
                    (rank, place),
                    *(column.cells[k] for column in columns),
                ],
            }
            for place, k in enumerate(ranking.order, 1)
            for entry in [table.entries[k]]
            for rank in [str(place) if table.is_rankable else ""]
        ],
    }


def runs_view(ranking: Ranking) -> dict[str, Any]:
    """Return the table with one row for each run, in the order of `ranking.named`."""
    split, measure = ranking.table.split, ranking.table.measure
    entries = [
        replace(entry, runs=[run], error=None)
        for entry in ranking.table.entries
        for run in entry.runs
    ]
    table = ResultsTable(entries, measure, split)
    names = table.nonempty_columns(
        *table.varying,
        "lr",
        measure,
        "accuracy",
        "loss",
        *ranking.table.stopped_at,
        *table.own,
        *COSTS,
    )
    rows: list[list[str]] = []
    for k, run in enumerate(table.runs):
        workers, servers = run.description.workers, run.description.servers
        noun = "server" if servers == 1 else "servers"
        nodes = f"{workers} + {servers} {noun}" if servers else f"{workers}"
        cells = [table.columns[name].cells[k][0] for name in names]
        rows.append([nodes, *cells, stop_text(run)])
    titles = [(table.columns[name].title, COSTS.get(name)) for name in names]
    stopped = ("stopped", "the budget limit or event that ended the run")
    return {"columns": [("workers", None), *titles, stopped], "rows": rows}


def grouped_notes(ranking: Ranking, *, errors: bool) -> list[tuple[str, str]]:
    """Return each note or error once, after the runs that it concerns.

    Of notes that differ only in their numbers, as between seeds, the first is shown.
    """
    by_wording: dict[str, dict[int, str]] = {}  # Each run's text, by the text without its numbers.
    for k, entry in enumerate(ranking.named):
        # A job's summary says whether it was balanced. The report of one job opens with it.
        summary = entry.run.summary if len(ranking.named) > 1 else ""
        for text in filter(None, [entry.run.error] if errors else [summary, *entry.run.notes]):
            wording = re.sub(r"\d[\d.,e+-]*", "", text)
            # List a second such note of the same run separately, since it is another event.
            if k in by_wording.setdefault(wording, {}):
                wording = text
            by_wording.setdefault(wording, {})[k] = text
    notes: list[tuple[str, str]] = []
    for texts in by_wording.values():
        first, text = next(iter(texts.items()))
        if len(set(texts.values())) > 1:
            text += f" (the numbers are those of {ranking.named[first].name})"
        notes.append((_run_names(ranking, list(texts)), text))
    return notes


def _run_names(ranking: Ranking, indices: list[int]) -> str:
    """Name these runs, or their series if all of its seeds are among them."""
    if len(indices) > 1 and len(indices) == len(ranking.named):
        return "All runs"
    runs = [ranking.named[k].run for k in indices]
    full_series = {name: group for name, group in ranking.groups.items() if {*group} <= {*runs}}
    covered = {run for group in full_series.values() for run in group}
    rest = [ranking.named[k].name for k in indices if ranking.named[k].run not in covered]
    return "; ".join([*full_series, *rest])
