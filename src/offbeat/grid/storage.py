"""Save each cell (one run of a comparison, sweep or study) atomically, in its own folder."""

from __future__ import annotations

import json
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..experiments.run_files import RUN_FILES
from ..util.files import PARTIAL_PREFIX, content_names, move, set_aside
from ..util.replacing import keeping_run, replace_files

CELLS_FOLDER, RESULT_FILE = "cells", "cell.json"
CHECKPOINTS_PREFIX = ".checkpoints-"
"""The prefix of the folders that hold the checkpoints of unfinished cells."""


@contextmanager
def atomic_folder(folder: Path) -> Generator[Path]:
    """Yield a temporary folder whose files replace the cell in `folder` if the block succeeds.

    The user's other files in `folder` stay. If the block writes nothing, so does the cell.
    """
    partial = folder.with_name(f"{PARTIAL_PREFIX}{folder.name}")
    partial.mkdir(parents=True)
    yield partial
    if not any(partial.iterdir()):
        partial.rmdir()
        return
    # Keep a copy, because Windows cannot rename a folder while one of its files is open.
    with keeping_run(partial, lambda kept: shutil.copytree(partial, kept)):
        if is_foreign(folder):
            set_aside(folder)
        if folder.exists():
            replace_files(partial, folder, RUN_FILES, ["run.json", RESULT_FILE])
        else:
            move(partial, folder)


def is_foreign(path: Path) -> bool:
    """Return whether a path holds something, but not a run or a cell, even a damaged one."""
    if not path.is_dir():
        return path.exists()
    names = content_names(path)
    # A user's own folder can have a metrics.csv or a model.safetensors.
    is_run = not names.isdisjoint(["run.json", RESULT_FILE]) or len(names & {*RUN_FILES}) > 2
    return bool(names) and not is_run


def make_room(folder: Path) -> None:
    """Delete an earlier run's folder. Anything else of that name is set aside."""
    if is_foreign(folder):
        set_aside(folder)
    else:
        shutil.rmtree(folder, ignore_errors=True)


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
    except (FileNotFoundError, ValueError):
        return None
