"""Rebuild a sweep's result from its directory, for plots and exports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeGuard

from ...experiments.description import Description, describe_saved
from ...grid.cell_names import LINKS_KEY, MANIFEST, current_cells, saved_values
from ...grid.manifest import read_flat
from ...grid.storage import CELLS_FOLDER, read_result
from ...migrations.grids import table_encoding
from ...migrations.kinds import read_error, read_notes
from ...runs.files import read_cell_run
from ...runs.naming import value_label, without_replaced
from ...runs.setting_text import legend_label
from ...textio.csv_output import read_rows
from ..sweeps.row import (
    OTHER_METRICS,
    ROW_METRICS,
    TIME_METRICS,
    Row,
    fill_missing_fields,
    saved_row,
    swept_values,
)
from ..sweeps.rows import Rows
from ..sweeps.runs import SweepRuns
from .directories import directory_kind
from .unfinished import unfinished_note

_OTHERS = (*OTHER_METRICS, *TIME_METRICS)


def is_sweep(results: object) -> TypeGuard[Rows | Path | str]:
    """Return whether this is a sweep's result or its directory."""
    return isinstance(results, Rows) or directory_kind(results) == "sweep"


def swept_settings(sweep: Rows | Path | str) -> Mapping[str, Sequence[str]]:
    """Return the values of each setting of a sweep, which may be unfinished."""
    return swept_values(sweep) if isinstance(sweep, Rows) else saved_values(Path(sweep))


def shortened_names(results: Any) -> dict[str, str]:
    """Map the full names of a sweep's values to those shown, which differ in arguments or units."""
    swept, shown = swept_settings(results) if is_sweep(results) else {}, dict[str, str]()
    for name, texts in swept.items():
        for text in texts:
            if (short := without_replaced(name, text, swept)) != text:
                shown[text] = shown[f"{name}={text}"] = short
            elif (with_unit := legend_label(name, text)) != value_label(name, text):
                shown[value_label(name, text)] = shown[f"{name}={text}"] = with_unit
    return shown


def load_sweep(sweep: Rows | Path | str) -> Rows:
    """Return a sweep's result, given that result or its directory."""
    if isinstance(sweep, Rows):
        return sweep
    directory = Path(sweep)
    manifest = read_flat(directory / MANIFEST)
    swept = saved_values(directory)
    cells = directory / CELLS_FOLDER
    listed = current_cells(directory)
    found = _read_rows(directory / "sweep.csv", swept)
    if sorted(tuple(row.values.values()) for row in found) != sorted(map(_texts, listed.values())):
        found = list(_finished_rows(cells, listed))
    if not found:
        raise ValueError(f"the sweep in {directory} has no finished run yet; repeat its call")
    rows = Rows(fill_missing_fields(row, cells / row.cell) for row in found)
    split = manifest.get("experiment.evaluate_on", "test")
    is_real = bool(manifest.get("real"))
    links = manifest.get(LINKS_KEY, ())
    rows._display = replace(rows._display, split=split, is_real=is_real, links=links)
    # Ignore unreadable cell folders here, since only the captions need them.
    with suppress(KeyError, OSError, TypeError, ValueError):
        rows.describe(lambda row: _describe_cell(cells / row.cell))
    if len(rows) < len(listed):
        note = unfinished_note("sweep", len(rows), len(listed))
        setup = f"{rows.setup} {note}.".strip()
        rows._display = replace(rows._display, setup=setup, unfinished=note)
    rows.runs = SweepRuns(directory)
    for row in rows:
        rows.runs.add(cells / row.cell, None)
    return rows


def _texts(values: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(values.values())


def _finished_rows(cells: Path, listed: Mapping[str, Mapping[str, str]]) -> Iterator[Row]:
    """Read the cells of a sweep whose table is missing, as it is until the sweep has finished."""
    for name, values in listed.items():
        with suppress(KeyError, TypeError, AttributeError):  # It is missing or damaged.
            yield saved_row(name, values, read_result(cells / name))


def _describe_cell(folder: Path) -> Description:
    saved = read_cell_run(folder, [])
    return describe_saved(saved.config, saved.record.get("description"))


def _read_rows(path: Path, swept: dict[str, list[str]]) -> list[Row]:
    """Read sweep.csv, or return [] if it is missing or unreadable."""
    try:
        return [
            Row(
                cell=row["cell"],
                values={name: row[name] for name in swept},
                **{name: float(row.get(name) or "nan") for name in ROW_METRICS},
                extra=_custom_metrics(row),
                others={name: float(row.get(name) or "nan") for name in _OTHERS},
                stop=row.get("stop") or "",
                shortfall=row.get("shortfall") or "",
                error=read_error(row),
                notes=_notes_of(path.parent / CELLS_FOLDER / row["cell"]),
                barely_trained=False,  # The saved curve decides these later.
                _start=None,
            )
            for row in read_rows(
                path, ["cell", "accuracy", "loss", "error", *swept], table_encoding(path)
            )
        ]
    except OSError, ValueError:
        return []


def _notes_of(folder: Path) -> tuple[str, ...]:
    stored = read_result(folder)
    return tuple(read_notes(stored)) if isinstance(stored, dict) else ()


def _custom_metrics(row: dict[str, str]) -> dict[str, float]:
    """Return the problem's own metrics, which follow the error column. Text there is skipped."""
    metrics: dict[str, float] = {}
    for name in list(row)[list(row).index("error") + 1 :]:
        with suppress(ValueError):
            if name not in TIME_METRICS:
                metrics[name.removeprefix("metric.")] = float(row[name])
    return {name: value for name, value in metrics.items() if name not in OTHER_METRICS}
