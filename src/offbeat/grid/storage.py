"""Save each cell (one run of a comparison, sweep or study) atomically, in its own folder."""

from __future__ import annotations

import json
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..migrations.kinds import read_error
from ..runs.earlier_runs import read_record
from ..util.earlier import keep_earlier
from ..util.files import PARTIAL_PREFIX, move
from ..util.replacing import keeping_run

CELLS_FOLDER = "cells"
TRIALS_FOLDER = "trials"
SCREENING_FOLDER = "screening"
DISPLACED_FOLDER = "displaced"
"""It has the cells whose folder names a later call needed."""
RESULT_FILE = "cell.json"
CHECKPOINTS_PREFIX = ".checkpoints-"
"""The prefix of the folders that hold the checkpoints of unfinished cells."""


@contextmanager
def atomic_folder(folder: Path) -> Generator[Path]:
    """Yield a temporary folder that becomes `folder`, if the block succeeds and writes a file."""
    partial = folder.with_name(f"{PARTIAL_PREFIX}{folder.name}")
    partial.mkdir(parents=True)
    yield partial
    if not any(partial.iterdir()):
        partial.rmdir()
        return
    # Keep a copy, because Windows cannot rename a folder while one of its files is open.
    with keeping_run(partial, lambda kept: shutil.copytree(partial, kept)):
        keep_earlier(folder.parent, [folder])  # It can only have appeared during training.
        move(partial, folder)


def write_result(folder: Path | None, result: Any) -> None:
    """Write a cell's result as JSON, if it has a folder."""
    if folder is not None:
        (folder / RESULT_FILE).write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")


def read_result(folder: Path) -> Any:
    """Return what `write_result` wrote, or None if it is missing or is not JSON."""
    try:
        return json.loads((folder / RESULT_FILE).read_bytes())
    except OSError, ValueError:
        return None


def saved_error(folder: Path) -> str | None:
    """Return the error with which the cell in a folder ended, if any."""
    result = read_result(folder)
    return read_error(result if isinstance(result, dict) else read_record(folder))
