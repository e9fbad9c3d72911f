"""Set aside the runs of a sweep or comparison whose results this release does not give."""

from __future__ import annotations

import shutil
from pathlib import Path

from ..runs.files import run_directories
from ..util.earlier import keep_earlier
from ..util.files import is_read_only
from ..util.notices import say
from .early_stopping import SCREENING_FOLDER
from .storage import ABANDONED_FOLDER, CELLS_FOLDER, CHECKPOINTS_PREFIX

_FOLDERS = (CELLS_FOLDER, "trials", SCREENING_FOLDER, ABANDONED_FOLDER)
_SUMMARIES = ("sweep.csv", "comparison.csv", "grid.csv", "report.html", "replacing.txt")


def set_runs_aside(manifest: Path, change: str) -> None:
    """Move all runs and tables to `earlier/N`, with a copy of the manifest, so that it opens.

    Raises:
        ValueError: if the directory is read-only.
    """
    directory = manifest.parent
    cause = f"{directory} is from another release of offbeat, and {change}"
    if is_read_only(directory):
        raise ValueError(f"{cause}; it is read-only, so choose another directory")
    say(f"{cause}; training all runs again")
    paths = [folder for folder in run_directories(directory) if folder.parent == directory]
    paths += [directory / name for name in (*_FOLDERS, *_SUMMARIES)]
    kept = keep_earlier(directory, [*paths, *directory.glob(f"{CHECKPOINTS_PREFIX}*")])
    if kept:
        shutil.copy(manifest, kept)
