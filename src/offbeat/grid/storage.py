"""Save each cell (one run of a comparison, sweep or study) atomically, in its own folder."""

from __future__ import annotations

import json
import shutil
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..runs.earlier_runs import move_run_in, read_record
from ..runs.files import RUN_FILES
from ..simulator.other_releases import failed_under_other_release
from ..util.earlier import keep_earlier
from ..util.files import PARTIAL_PREFIX, content_names, move
from ..util.replacing import keeping_run
from ..util.version import __version__

CELLS_FOLDER, RESULT_FILE = "cells", "cell.json"
ABANDONED_FOLDER = "abandoned"
"""It has a comparison's final runs at learning rates that were too high."""
RELEASE_KEY = "release"
"""Under this key, a result without a run has the version of offbeat that wrote it."""
REPLACING_FILE = "replacing.txt"
"""It exists while a directory may mix the final runs of two selections."""
CHECKPOINTS_PREFIX = ".checkpoints-"
"""The prefix of the folders that hold the checkpoints of unfinished cells."""


@contextmanager
def atomic_folder(folder: Path) -> Generator[Path]:
    """Yield a temporary folder whose files replace the cell in `folder` if the block succeeds.

    The user's other files in `folder` stay, and an earlier result moves to its `earlier/N`. If the
    block writes nothing, the cell stays as it is.
    """
    partial = folder.with_name(f"{PARTIAL_PREFIX}{folder.name}")
    partial.mkdir(parents=True)
    yield partial
    if not any(partial.iterdir()):
        partial.rmdir()
        return
    # Keep a copy, because Windows cannot rename a folder while one of its files is open.
    with keeping_run(partial, lambda kept: shutil.copytree(partial, kept)):
        if folder.is_dir():
            move_run_in(partial, folder, _failed_attempt(folder), ["run.json", RESULT_FILE])
        else:
            keep_earlier(folder.parent, [folder])
            move(partial, folder)


def _failed_attempt(folder: Path) -> list[Path]:
    """Return the paths of a cell that has no result to keep: it failed, or it saved no run."""
    has_no_run = (folder / RESULT_FILE).exists() and not (folder / "run.json").exists()
    has_failed = read_record(folder).get("error") and not failed_under_other_release(folder)
    return [*folder.iterdir()] if has_no_run or has_failed else []


def is_foreign(path: Path) -> bool:
    """Return whether a path holds something, but not a run or a cell, even a damaged one."""
    if not path.is_dir():
        return path.exists()
    names = content_names(path)
    # A user's own folder can have a metrics.csv or a model.safetensors.
    is_run = not names.isdisjoint(["run.json", RESULT_FILE]) or len(names & {*RUN_FILES}) > 2
    return bool(names) and not is_run


def drop_partial(parent: Path) -> None:
    """Delete the cells in `parent` that were interrupted while being saved."""
    for partial in parent.glob(f"{PARTIAL_PREFIX}*"):
        shutil.rmtree(partial, ignore_errors=True)


def write_result(folder: Path | None, result: Any) -> None:
    """Write a cell's result as JSON, if it has a folder."""
    if folder is not None:
        (folder / RESULT_FILE).write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")


def read_result(folder: Path) -> Any:
    """Return what `write_result` wrote, or None if it is missing or is not JSON."""
    try:
        return json.loads((folder / RESULT_FILE).read_bytes())
    except FileNotFoundError, ValueError:
        return None


def is_from_this_release(result: Mapping[str, Any]) -> bool:
    """Return whether this release wrote a result that has no run."""
    return result.get(RELEASE_KEY) == __version__
