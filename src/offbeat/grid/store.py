"""The runs in the directory of a sweep, comparison or study, which are found by their keys.

A run can be under any name. It changes its place only by one rename of its whole folder, with its
key, so a process that is killed loses none. Only the `Executor` calls the methods that write.
"""

from __future__ import annotations

import itertools
import os
import shutil
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..engine.recording.journal import JOURNALS_FOLDER
from ..runs.files import RUN_FILES
from ..util.earlier import keep_earlier
from ..util.errors import Failure, failure_of
from ..util.files import PARTIAL_PREFIX, content_names, is_read_only, move
from ..util.notices import say
from ..util.version import __version__
from .key import Key, read_key, write_key
from .storage import (
    CELLS_FOLDER,
    CHECKPOINTS_PREFIX,
    DISPLACED_FOLDER,
    RESULT_FILE,
    SCREENING_FOLDER,
    TRIALS_FOLDER,
    atomic_folder,
    saved_error,
)
from .tasks import Task

FOLDERS = (CELLS_FOLDER, TRIALS_FOLDER, SCREENING_FOLDER, DISPLACED_FOLDER)
"""The folders that hold cells. A comparison's final runs are in the directory itself."""
_CELL_FILES = {*RUN_FILES, "run.json", RESULT_FILE, JOURNALS_FOLDER}


@dataclass(eq=False)
class _Cell:
    """A saved result.

    Args:
        key: the contents of its key file.
        is_written: whether the file has them yet.
        is_claimed: whether a task of this call has this folder.
    """

    folder: Path
    key: dict[str, Any]
    is_written: bool = True
    is_claimed: bool = False


class Store:
    """The runs in a directory, for one call that holds its lock. Without one, it is empty.

    Args:
        migrated: the runs that have no key file yet, each with the contents of one.
    """

    def __init__(
        self, directory: Path | None, migrated: Iterable[tuple[Path, dict[str, Any]]] = ()
    ) -> None:
        self.directory = directory
        self.is_read_only = directory is not None and is_read_only(directory)
        cells = {folder: _Cell(folder, key) for folder, key in saved_keys(directory)}
        cells |= {folder: _Cell(folder, key, is_written=False) for folder, key in migrated}
        self._cells = defaultdict[str, list[_Cell]](list)
        for cell in cells.values():
            self._cells[cell.key["digest"]].append(cell)
        self._results: dict[object, tuple[Any, _Cell | None]] = {}
        """By `Task.identity`. A result that is None is missing."""
        self._unchecked: list[tuple[Task[Any], _Cell]] = []
        """The cells of other releases that were loaded since `check_releases`."""
        self._changes: dict[str, str | None] = {}
        """The outcome of that check, by `Task.problem_key`."""

    def load[Result](self, task: Task[Result]) -> Result | None:
        """Return the result that is saved for a task, or that it had in this call."""
        if task.identity not in self._results:
            self._results[task.identity] = self._search(task)
        return self._results[task.identity][0]

    def _search(self, task: Task[Any]) -> tuple[Any, _Cell | None]:
        cells = [cell for key in task.keys for cell in self._cells.get(key.digest, ())]
        cells.sort(
            key=lambda cell: (cell.key["release"] != __version__, cell.folder != task.folder)
        )
        for cell in cells:
            result = task.load(cell.folder)
            if result is not None:
                cell.is_claimed |= cell.folder == task.folder
                if cell.key["release"] != __version__:
                    self._unchecked.append((task, cell))
                return result, cell
        return None, None

    def folder_of(self, task: Task[Any]) -> Path | None:
        """Return where a task's result is now, if it is saved."""
        self.load(task)
        _, cell = self._results[task.identity]
        return None if cell is None else cell.folder

    def find(self, key: Key) -> Path | None:
        """Return a folder that has this key."""
        return next((cell.folder for cell in self._cells.get(key.digest, ())), None)

    @property
    def loaded(self) -> int:
        """The number of tasks whose results are known."""
        return sum(result is not None for result, _ in self._results.values())

    def used_inputs(self) -> set[str]:
        """Return the names and versions in the `Key.inputs` of all runs."""
        cells = itertools.chain(*self._cells.values())
        return {text for cell in cells for pair in cell.key["inputs"].items() for text in pair}

    def add(self, task: Task[Any], result: Any) -> None:
        """Take note of a result that was computed, and perhaps saved in the task's folder."""
        cell = None
        if task.keys and task.folder and (key := read_key(task.folder)):
            cell = _Cell(task.folder, key, is_claimed=True)
            self._cells[key["digest"]].append(cell)
        self._results[task.identity] = result, cell

    def make_room(self, tasks: Iterable[Task[Any]], others: Iterable[Path] = ()) -> bool:
        """Empty the `others` folders, and each task's unless it has its result.

        Returns:
            Whether anything was in the way.
        """
        if self.directory is None or self.is_read_only:
            return False
        self._write_keys()
        folders = [task.folder for task in tasks if task.folder and not self._is_in_place(task)]
        taken = [folder for folder in dict.fromkeys([*folders, *others]) if os.path.lexists(folder)]
        foreign = [folder for folder in taken if not self._displace(self.directory, folder)]
        keep_earlier(self.directory, foreign)
        return bool(taken)

    def place(self, task: Task[Any]) -> None:
        """Bring a saved result into its task's folder, which `make_room` has emptied."""
        result, cell = self._results[task.identity]
        if cell is None or task.folder is None or task.folder.exists() or self.is_read_only:
            return
        if cell.is_claimed:  # Two rows have the same settings.
            with atomic_folder(task.folder) as partial:
                shutil.copytree(cell.folder, partial, dirs_exist_ok=True)
            self.add(task, result)
            return
        task.folder.parent.mkdir(exist_ok=True)
        move(cell.folder, task.folder)
        cell.folder = task.folder
        cell.is_claimed = True

    def _is_in_place(self, task: Task[Any]) -> bool:
        """It also is if the task has run in this call, and raised an exception."""
        found = self.folder_of(task)
        return found == task.folder or (found is None and self.load(task) is not None)

    def _displace(self, directory: Path, folder: Path) -> bool:
        """Move a saved run aside, or delete a failed attempt. Return False for anything else."""
        digest = read_key(folder).get("digest", "")
        # The file system may ignore the case of names.
        cell = next((c for c in self._cells.get(digest, ()) if c.folder.samefile(folder)), None)
        if cell is not None:
            names = (f"{folder.name[:180]}-{k}" for k in itertools.count(1))
            places = (directory / DISPLACED_FOLDER / name for name in names)
            place = next(place for place in places if not place.exists())
            place.parent.mkdir(exist_ok=True)
            move(folder, place)
            cell.folder = place
            cell.is_claimed = False
            return True
        has_failed = failure_of(saved_error(folder)) not in (Failure.NONE, Failure.DIVERGED)
        if has_failed and content_names(folder) <= _CELL_FILES:
            shutil.rmtree(folder)
            return True
        return False

    def _write_keys(self) -> None:
        for cell in itertools.chain(*self._cells.values()):
            if not cell.is_written:
                write_key(cell.folder, cell.key)
                cell.is_written = True

    def check_releases(self) -> Path | None:
        """Check one loaded result of another release for each problem, and accept its others.

        If this release does not give it, the runs that were not accepted move to `earlier/N`, where
        they are not found. A run that failed is accepted only if it diverged, beside a checked one.

        Returns:
            That folder, if runs have moved.
        """
        loaded, self._unchecked = self._unchecked, []
        failures = {cell: failure_of(saved_error(cell.folder)) for _, cell in loaded}
        # A model is checked much faster than a trial, which has to train again.
        for task, cell in sorted(loaded, key=lambda pair: not pair[0].saves_model):
            if failures[cell] is Failure.NONE and task.problem_key not in self._changes:
                self._changes[task.problem_key] = task.changed_result(cell.folder)
        for task, cell in loaded:
            is_result = failures[cell] in (Failure.NONE, Failure.DIVERGED)
            if is_result and self._changes.get(task.problem_key, "unchecked") is None:
                cell.key["release"] = __version__
                cell.is_written = False
            else:
                self._results[task.identity] = None, None
        changes = (self._changes.get(task.problem_key) for task, _ in loaded)
        change = next(filter(None, changes), None)
        return None if change is None else self._set_aside(change)

    def _set_aside(self, change: str) -> Path | None:
        directory = self.directory
        assert directory is not None
        cause = f"{directory} is from another release of offbeat, and {change}"
        if self.is_read_only:
            raise ValueError(f"{cause}; it is read-only, so choose another directory")
        say(f"{cause}; training its runs again")
        outdated = {
            cell
            for cell in itertools.chain(*self._cells.values())
            if cell.key["release"] != __version__
        }
        for cells in self._cells.values():
            cells[:] = [cell for cell in cells if cell not in outdated]
        folders = sorted(cell.folder for cell in outdated)
        return keep_earlier(directory, folders)

    def tidy(self) -> None:
        """Delete the cells that were interrupted while being saved, and empty folders of cells."""
        if self.directory is None or self.is_read_only:
            return
        for partial in _glob(self.directory, f"{PARTIAL_PREFIX}*/"):
            shutil.rmtree(partial, ignore_errors=True)
        for name in FOLDERS:
            with suppress(OSError):  # It is missing or not empty.
                (self.directory / name).rmdir()


def saved_keys(directory: Path | None) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the folder of each run in a directory, with the contents of its key file."""
    for folder in () if directory is None else _glob(directory, "*/"):
        key = {} if folder.name.startswith(PARTIAL_PREFIX) else read_key(folder)
        if key:
            yield folder, key


def checkpoint_folders(directory: Path) -> list[Path]:
    """Return the folders with the checkpoints of unfinished cells."""
    return _glob(directory, f"{CHECKPOINTS_PREFIX}*/")


def _glob(directory: Path, pattern: str) -> list[Path]:
    parents = (directory / name for name in ("", *FOLDERS))
    return [path for parent in parents for path in sorted(parent.glob(pattern))]
