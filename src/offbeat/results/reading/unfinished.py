"""Find out whether saved runs belong to a sweep or comparison that lacks some of its runs."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...grid.cell_names import COMPARISON_MANIFEST, current_cells, current_runs
from ...grid.manifest import read_flat
from ...grid.storage import CELLS_FOLDER
from ...migrations.kinds import read_error
from ...textio.csv_output import read_rows
from ...util.errors import Failure, failure_of
from ...util.notices import Note, NoteKind
from ..ranking.results import UNFINISHED
from .comparison_files import entries_from_tables

_REPLACING_FILE = "replacing.txt"
"""Earlier releases wrote it while a directory could mix the final runs of two selections."""


def unfinished_note(kind: str, done: int, total: int) -> str:
    return Note(f"The {kind} is unfinished: it has {done} of {total} runs", NoteKind.UNFINISHED)


def unfinished_notes(runs: Iterable[Path]) -> list[str]:
    """Return a note for each unfinished sweep or comparison whose runs are all among `runs`."""
    given = {run.resolve() for run in runs}
    notes: list[str] = []
    for folder in sorted({run.parent for run in given}):
        if (folder / _REPLACING_FILE).is_file():
            note = f"{UNFINISHED}: a call began to replace its final runs; repeat that call"
            notes.append(Note(note, NoteKind.UNFINISHED))
            continue
        kind = "sweep" if folder.name == CELLS_FOLDER else "comparison"
        with suppress(ValueError, KeyError, TypeError):  # There is no valid manifest.
            done, total = _count_cells(folder) if kind == "sweep" else _count_final_runs(folder)
            if done < total and given >= set(current_runs(folder)):
                notes.append(unfinished_note(kind, done, total))
    return notes


def _count_cells(folder: Path) -> tuple[int, int]:
    """Return how many runs a sweep has saved in `folder`, and how many it needs."""
    names = set(current_cells(folder.parent))
    with suppress(OSError, ValueError):
        rows = read_rows(folder.parent / "sweep.csv", ["cell", "error"])
        names -= {row["cell"] for row in rows if failure_of(read_error(row)) is Failure.STOPPED}
    return sum((folder / name / "run.json").is_file() for name in names), len(names)


def _count_final_runs(folder: Path) -> tuple[int, int]:
    """Return how many final runs a comparison has saved, and how many it needs."""
    manifest = read_flat(folder / COMPARISON_MANIFEST)
    entries = entries_from_tables(folder).values()
    failed = sum(failure_of(entry.error) is Failure.NO_RATE for entry in entries)
    methods = len(manifest["methods"]) - failed
    return len(current_runs(folder)), methods * len(manifest["seeds"])
