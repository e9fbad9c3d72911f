"""Put a run into a directory without destroying what is there.

An earlier run moves to `earlier/N` with everything that belongs to it, and so do the user's files
that have the names of a run's. Only a run whose result exists twice is deleted. The *own* paths of
a new run are those that it wrote during training, or that hold the state from which it resumed.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from ..engine.recording.journal import JOURNALS_FOLDER, journal_files, keep_other_files
from ..experiments.config_diff import without_addresses
from ..util.earlier import earlier_folders, keep_earlier
from ..util.files import are_equal
from ..util.replacing import draft_in, keeping_run, replace_files
from .checkpoint_files import (
    CHECKPOINTS_FOLDER,
    CONTINUATION_FOLDER,
    HISTORY_FILE,
    checkpoint_folders,
)
from .files import RUN_FILES


def save_run(directory: Path, write: Callable[[Path], object], own: Collection[Path]) -> None:
    """Implement `Run.save`. `write` writes the run's files into the folder that it is given."""
    with keeping_run(directory, write), place_for_run(directory, own) as place:
        write(place)
        if place != directory:
            move_run_in(place, directory, own)


@contextmanager
def place_for_run(directory: Path, own: Collection[Path] = ()) -> Generator[Path]:
    """Yield `directory` if nothing in it would be replaced, or else a draft for `move_run_in`."""
    if (directory / "run.json").exists() or any(path not in own for path in run_paths(directory)):
        with draft_in(directory) as draft:
            yield draft
    else:
        yield directory


def save_draft(draft: Path, directory: Path) -> None:
    """Like `move_run_in`, but keep a copy of the draft if a file is open in another program."""
    with keeping_run(directory, partial(shutil.copytree, draft)):
        move_run_in(draft, directory)


def move_run_in(draft: Path, folder: Path, own: Collection[Path] = ()) -> None:
    """Move a run from `draft` into `folder`, after keeping what is in its way."""
    names = {*RUN_FILES, *os.listdir(draft)}
    belonging = [path for path in companions(folder) if path not in own]
    if not (folder / "run.json").exists():
        needed = [folder / name for name in names if not are_equal(draft / name, folder / name)]
        keep_earlier(folder, [*sorted({*needed} - {*own}), *belonging])
    elif folder / "run.json" in own or is_same_run(folder, draft):
        pass
    elif is_kept(folder, folder) and not _real_checkpoints(folder):
        names |= {path.name for path in belonging}
    else:
        needed = [folder / name for name in sorted(names)]
        keep_earlier(folder, [*result_files(folder), *needed, *belonging])
    if JOURNALS_FOLDER in names:
        keep_other_files(folder / JOURNALS_FOLDER)
    replace_files(draft, folder, names, ["run.json"])


def run_paths(folder: Path) -> list[Path]:
    """Return the paths in a folder that belong to a run, or that have the names of its files."""
    return [path for path in (*result_files(folder), *companions(folder)) if os.path.lexists(path)]


def is_kept(run: Path, directory: Path) -> bool:
    """Return whether `directory`, the run or its comparison has the same run in an `earlier/N`."""
    roots = {directory, run, run.parent}
    copies = (kept / run.relative_to(root) for root in roots for kept in earlier_folders(root))
    return any(is_same_run(run, copy) for copy in copies)


def is_same_run(first: Path, second: Path) -> bool:
    """Return whether two folders hold runs with the same settings and the same final model.

    Their metrics must be equal too, except for real runs, whose times always differ.
    """
    mode = read_record(first).get("mode")
    if mode is None or mode != read_record(second).get("mode"):
        return False
    names = [] if mode == "processes" else ["metrics.csv"]
    if mode not in ("loop", "predicted"):  # A script's job has no model.
        names.append("model.safetensors")
    with suppress(OSError):
        settings = [(folder / "experiment.yaml").read_bytes() for folder in (first, second)]
        if without_addresses(settings[0]) == without_addresses(settings[1]):
            return all(are_equal(first / name, second / name) for name in names)
    return False


def read_record(folder: Path) -> dict[str, Any]:
    """Return the contents of run.json, or nothing if it is missing or damaged."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((folder / "run.json").read_bytes()))
    return {}


def result_files(folder: Path) -> list[Path]:
    """Return the paths that every run has, whether or not they exist."""
    return [folder / name for name in ("run.json", *RUN_FILES)]


def companions(folder: Path) -> list[Path]:
    """Return what else a run or a script's job has written."""
    paths = _real_checkpoints(folder)
    if checkpoint_folders(folder / CONTINUATION_FOLDER):
        paths.append(folder / CONTINUATION_FOLDER)
    if journal_files(folder / JOURNALS_FOLDER):
        paths.append(folder / JOURNALS_FOLDER)
    if read_record(folder).get("mode") == "loop":
        paths.append(folder / "workers.csv")
    return paths


def _real_checkpoints(folder: Path) -> list[Path]:
    """Return a real run's checkpoints. A simulation's stay in place, for it to resume."""
    is_simulated = (folder / CHECKPOINTS_FOLDER / HISTORY_FILE).exists()
    return [] if is_simulated else checkpoint_folders(folder)
