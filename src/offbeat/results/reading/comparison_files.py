"""Read the tuning trials, failures and target that a saved comparison keeps in its CSV tables.

Run directories do not record these, so `compare_runs` and the reports add them from here.
`write_csv` writes both tables. grid.csv has a row per tuning run. comparison.csv has a row per
final run, and a row without a seed for a failure that left no run. If settings were varied, its
columns "entry" and "varied" hold `Entry.key` and `Entry.varied`.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...grid.cell_names import COMPARISON_MANIFEST as MANIFEST
from ...grid.cell_names import current_runs, final_folders
from ...grid.manifest import REMEMBERED_KEY, Settings, read_flat
from ...migrations.grids import table_encoding, was_target_given
from ...migrations.kinds import read_error
from ...textio.csv_output import unescape
from ...textio.tables import read_table
from ...util.errors import Failure, failure_of
from ...util.labels import file_name
from ..ranking.results import Entry, Trial
from ..rows.build_provenance import with_record
from ..rows.provenance import Request
from ..rows.target import Target


def entries_from_tables(folder: Path) -> dict[str, Entry]:
    """Return the entries of the comparison in `folder`, if any, keyed by run directory name.

    The entries are in the order of comparison.csv, and their runs are not loaded. `error` is set
    only for failures that no saved run records.
    """
    rows = _read_rows(folder / "comparison.csv")
    if not rows:
        return {}
    goal = read_target(folder) or Target.parse("accuracy")
    trials = _read_trials(folder, goal)
    errors = {_entry_name(row): read_error(row) for row in rows if not row.get("seed")}
    manifest = _valid_manifest(folder)
    # Whether a row tries several rates unless its scheduler overrides them.
    is_searched = "default_rates" in manifest and manifest.get("trials") != 1
    seeds = manifest.get("seeds")
    request = Request(
        metric=goal.metric,
        timed_for=goal.describe("validation") if manifest.get("tune_for") == "time" else "",
        tune=manifest.get("tune", ""),
        is_inherited="tuned" in manifest,
        first_seed=seeds[0] if seeds and isinstance(seeds, list) else None,
        evaluator=manifest.get("experiment.evaluator", ""),
    )
    is_stored = any(key.startswith(REMEMBERED_KEY) for key in manifest)
    folders = final_folders(folder) if is_stored else {}
    # An early manifest has sorted methods. comparison.csv has the failures last.
    is_ordered = is_stored or "rows" in manifest
    listed = manifest.get("methods") if is_ordered else [trial.label for trial in trials]
    for name, paths in folders.items():  # Its finished runs count, even if the tables lack them.
        is_interrupted = failure_of(errors.get(name)) is Failure.INTERRUPTED
        if is_interrupted and any((path / "run.json").is_file() for path in paths):
            del errors[name]
    order = list(dict.fromkeys([*(listed or ()), *map(_entry_name, rows)]))
    entries: dict[str, Entry] = {}
    for row in rows:
        name, seed, rate = _entry_name(row), row.get("seed"), row.get("rate")
        varied = row.get("varied", "").split()
        abandoned = row.get("abandoned_rates", "")
        lowercase_row = {column.lower(): text for column, text in row.items()}
        entry = Entry(
            label=row.get("method") or "",
            key=row.get("entry", ""),
            varied=varied,
            family=row.get("family") or "",
            rate=float(rate) if rate else None,
            at_edge=row.get("rate_at_edge", "").lower() == "true",
            abandoned_rates=tuple(map(float, abandoned.replace(",", ".").split())),
            trials=[trial for trial in trials if trial.label == name],
            _is_untuned=is_searched and len({t.rate for t in trials if t.label == name}) == 1,
            runs=[],
            target=math.nan,
            error=errors.get(name) or None,
            varying={k: lowercase_row.get(k.lower(), "") for k in varied} | _tuned_settings(row),
        )
        entry = with_record(entry, order.index(name), request)
        # A run's folder name includes its seed only if the comparison had several.
        texts = (name, f"{name} seed {seed}") if seed else (name,)
        for key in [path.name for path in folders.get(name, ())] or map(file_name, texts):
            entries.setdefault(key, entry)
    return entries


def listed_runs(folder: Path) -> list[Path]:
    """Return the `current_runs` in the order of a comparison's table, and any others after them."""
    order = {name: k for k, name in enumerate(entries_from_tables(folder))}
    return sorted(current_runs(folder), key=lambda path: order.get(path.name, len(order)))


def _read_trials(folder: Path, goal: Target) -> list[Trial]:
    required = ("rate", "seed", "validation_loss", "validation_accuracy", "error")
    return [
        Trial(
            label=row["method"],
            rate=float(row["rate"]),
            seed=int(row["seed"]),
            loss=float(row["validation_loss"]),
            accuracy=float(row["validation_accuracy"]),
            error=read_error(row),
            value=None if goal.metric == "accuracy" else _number(row, f"validation_{goal.metric}"),
            mode=goal.mode,
            seconds_to_target=_number(row, "seconds_to_target"),
            settings=tuple(_tuned_settings(row).items()),
        )
        for row in _read_rows(folder / "grid.csv", *required)
    ]


def read_target(folder: Path) -> Target | None:
    """Return the target of the comparison in `folder`, if there is one."""
    # A comparison of a user's script has only summary.csv.
    table = folder / ("comparison.csv" if (folder / "comparison.csv").exists() else "summary.csv")
    if (row := next((row for row in _read_rows(table) if row.get("target")), None)) is None:
        return None
    try:
        target = Target.parse(row["target"])
    except ValueError as error:
        raise ValueError(f"{table}: {error}") from error
    if is_given := row.get("target_given", "").lower():
        return replace(target, is_default=is_given == "false")
    was_given = table.name == "summary.csv" or was_target_given(
        str(target), _valid_manifest(folder)
    )
    return replace(target, is_default=not was_given)


def _valid_manifest(folder: Path) -> Settings:
    """Return a comparison's manifest, or {} if it is missing or damaged."""
    with suppress(ValueError):
        return read_flat(folder / MANIFEST)
    return {}


def _entry_name(row: dict[str, str]) -> str:
    return row.get("entry") or row.get("method") or ""


def _tuned_settings(row: dict[str, str]) -> dict[str, str]:
    prefixes = ("method.", "optimizer.", "schedule.", "problem.batch_size")
    return {name: text for name, text in row.items() if name.startswith(prefixes) and text}


def _number(row: dict[str, str], name: str) -> float | None:
    return float(row[name]) if row.get(name) else None


def _read_rows(path: Path, *required: str) -> list[dict[str, str]]:
    """Return a table's rows, or [] if it is missing. It must have "method" and `required` columns.

    A spreadsheet may have saved it again, so changed capitals and decimal commas are accepted.
    """
    if not path.is_file():
        return []
    table = read_table(path, header=True, encoding=table_encoding(path))
    optional = ("family", "seed", "rate", "rate_at_edge", "error", "target", "seconds_to_target")
    optional += ("entry", "varied", "target_given", "error_kind", "abandoned_rates")
    names = [*table.names, "method", *required, *(n for n in optional if table.find(n) is not None)]
    table.load_text(filter(None, names))  # Otherwise, each column parses the file again.
    columns = {name: list(map(unescape, table.text(name))) for name in names if name}
    for name, cells in columns.items():
        if name in ("rate", "seed"):
            values = table.numbers(name, missing=name not in required)
            columns[name] = ["" if math.isnan(value) else f"{value:.17g}" for value in values]
        elif name.startswith("validation_") or name == "seconds_to_target":
            # Table.numbers would reject the infinite loss of a diverged trial.
            columns[name] = [cell.replace(",", ".") for cell in cells]
        elif "." in name:  # A setting, whose value need not be a number.
            columns[name] = [re.sub(r"^(-?\d+),(?=\d)", r"\1.", cell) for cell in cells]
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
