"""Run cells and cache them, in the directory layout of a sweep.

A cell is looked up by a digest of its settings, so editing a study reruns only what changed.
"""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ..experiments.labels import label
from ..sweep.cells import cell_name
from ..sweep.execute import CELLS, RESULT, drop_partial_cells, saving_cell
from ..system.parallel import Share, shared
from ..util.errors import place_of
from ..util.files import hold, whole
from .cells import Cell
from .runners import runner_named
from .runners.base import Record
from .schema import StudyError

MARKER = ".study"
"""Identifies a study directory, and is locked while a study runs in it."""


class Store:
    """The cells in a study directory. Create one with `open_store`."""

    def __init__(
        self, directory: Path, pool: Callable[[], Share], progress: Callable[[str], None]
    ) -> None:
        self.directory = directory
        self.records: dict[str, Record] = {}
        self.computed = 0
        self._pool = pool
        self._progress = progress
        self._names = {p.name.rpartition("-")[2]: p.name for p in (directory / CELLS).iterdir()}

    def folder(self, cell: Cell) -> Path:
        """Return the run directory of a cell."""
        name = self._names.setdefault(cell.key, f"{_title(cell)}-{cell.key}")
        return self.directory / CELLS / name

    def run(self, cells: Sequence[Cell]) -> None:
        """Add the cells to `records`, running those that are missing, corrupt or failed."""
        missing: dict[str, Cell] = {}
        for cell in cells:
            if cell.key in missing or self._load(cell):
                self._progress(_title(cell))
            else:
                missing[cell.key] = cell
        jobs = [(cell, self.folder(cell)) for cell in missing.values()]
        serial = len(jobs) < 2 or any(runner_named(cell.runner).exclusive for cell, _ in jobs)
        records = map(_run_cell, jobs) if serial else self._pool()(_run_cell, jobs)
        for cell, record in zip(missing.values(), records, strict=True):
            self.records[cell.key] = record
            self.computed += 1
            self._progress(_title(cell))

    def _load(self, cell: Cell) -> bool:
        if cell.key not in self.records:
            try:
                saved = json.loads((self.folder(cell) / RESULT).read_bytes())
                record = Record.model_validate(saved)
            except (FileNotFoundError, ValueError):
                return False
            if record.status == "failed" or saved.keys() != Record.model_fields.keys():
                return False
            self.records[cell.key] = record
        return True


@contextmanager
def open_store(directory: Path, jobs: int, progress: Callable[[str], None]) -> Generator[Store]:
    """Create or reopen a study directory, and lock it."""
    with ExitStack() as stack:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            if not (directory / MARKER).exists() and any(directory.iterdir()):
                raise StudyError(
                    f"{directory} is not empty and contains no study; choose another directory"
                )
            lock = stack.enter_context((directory / MARKER).open("ab"))
            (directory / CELLS).mkdir(exist_ok=True)
        except OSError as error:
            raise StudyError(f"cannot write to {directory}: {error.strerror}") from error
        if not hold(lock.fileno()):
            raise StudyError(f"another process is running a study in {directory}")
        drop_partial_cells(directory)
        stack.callback(drop_partial_cells, directory)
        yield Store(directory, functools.cache(lambda: stack.enter_context(shared(jobs))), progress)


def save_record(record: Record, folder: Path) -> None:
    """Write a cell's record atomically."""
    with whole(folder / RESULT) as path:
        path.write_text(json.dumps(record.model_dump(), default=float), encoding="utf-8")


def _title(cell: Cell) -> str:
    values = {name: label(value) for name, value in (cell.point | {"seed": cell.seed}).items()}
    return f"{cell.part},{cell_name(values)}"


def _run_cell(job: tuple[Cell, Path]) -> Record:
    cell, folder = job
    start = time.process_time()
    with saving_cell(folder.parents[1], folder.name) as partial:
        try:
            record = runner_named(cell.runner).run(cell.settings, cell.seed, partial)
        except OSError:
            raise
        except Exception as error:
            kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
            raise StudyError(f"{_title(cell)}: {kind}{error}{place_of(error)}") from error
        record.cpu_seconds = time.process_time() - start
        save_record(record, partial)
    return record
