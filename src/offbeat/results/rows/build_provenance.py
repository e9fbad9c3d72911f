"""Make the `Record` of a comparison's row, and those of the rows of a saved sweep."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...grid.cell_names import current_cells
from ...grid.search import at_edge
from ...grid.storage import CELLS_FOLDER
from ...migrations.kinds import read_error
from ...runs.naming import LR_SETTING
from ...runs.origins import Origin, set_origin
from ...textio.csv_output import read_rows
from ...util.labels import label
from .entries import Entry
from .failures import cell_failure_notes
from .provenance import Record, Request, Values
from .settings import settings_as_text

_SCHEDULER_RATES = {"schedule.factory.max_lr", "schedule.factory.base_lr"}
"""The learning rates of the schedulers that override the optimizer's."""


def with_record(entry: Entry, position: int, request: Request) -> Entry:
    """Return a comparison's entry with its record, and set the origin of its runs."""
    tried = [settings_as_text(((LR_SETTING, t.rate), *t.settings)) for t in entry.trials]
    edges = [LR_SETTING] if entry.at_edge else []
    for name, text in entry.tuned.items():
        if _is_at_edge(text, [values[name] for values in tried if name in values]):
            edges.append(name)
    notes: list[str] = []
    leading = replace(entry, _record=Record(request=request))._tried_rate
    times = [trial.seconds_to_target for trial in entry.trials if trial.rate == leading]
    if request.timed_for and set(times) == {None}:
        notes.append(
            f"{entry._shown_key}: no stable learning rate reached "
            f"{request.timed_for}; tuned for final {request.metric} instead"
        )
    rate = {LR_SETTING: label(entry.rate)} if tried or request.is_inherited else {}
    record = Record(
        varied={name: entry.varying[name] for name in entry.varied},
        tuned=entry.tuned | rate,
        edges=edges,
        position=(position,),
        index=position,
        is_searched=any(values != tried[0] for values in tried),
        notes=notes,
        request=request,
    )
    for run in entry.runs:  # The source holds the request, so that no later one reuses its id.
        set_origin(run, row_origin((id(request), request), record))
    is_untuned = entry._is_untuned and _SCHEDULER_RATES.isdisjoint(entry.tuned)
    return replace(entry, _record=record, _is_untuned=is_untuned)


def row_origin(source: Hashable, record: Record) -> Origin:
    """Return the origin of the runs in a comparison's row."""
    # The one-machine rows of two clusters can be the same experiment.
    values = {name: text for name, text in record.varied.items() if not name.startswith("cluster")}
    return Origin(source, record.index, values)


def _is_at_edge(selected: str, tried: Sequence[str]) -> bool:
    """Return whether a value is at an end of three or more numbers. One of two always would be."""
    with suppress(ValueError):
        numbers = list(set(map(float, tried)))
        return len(numbers) > 2 and at_edge(float(selected), numbers)
    return False


def saved_sweep_records(directory: Path) -> list[tuple[Record, list[Path]]]:
    """Return the record and the run directories of each row of a sweep, or [] if there is none."""
    cells: dict[str, Values] = {}
    errors: dict[str, str] = {}
    with suppress(OSError, ValueError):  # It is no sweep, or is unfinished and has no table.
        cells = current_cells(directory)
        rows = read_rows(directory / "sweep.csv", ["cell", "error"])
        errors = {row["cell"]: read_error(row) or "" for row in rows}
    groups: dict[tuple[tuple[str, str], ...], list[Path]] = {}
    for name, values in cells.items():
        varied = tuple(pair for pair in values.items() if pair[0] != "seed")
        groups.setdefault(varied, []).append(directory / CELLS_FOLDER / name)
    notes = cell_failure_notes([(name, errors.get(name)) for name in cells])
    found: list[tuple[Record, list[Path]]] = []
    for k, (varied, folders) in enumerate(groups.items()):
        runs = [folder for folder in folders if (folder / "run.json").is_file()]
        lost = [errors[f.name] for f in folders if errors.get(f.name) and f not in runs]
        record = Record(varied=dict(varied), position=(k,), is_swept=True, errors=lost, notes=notes)
        if runs or lost:
            found.append((record, runs))
    return found
