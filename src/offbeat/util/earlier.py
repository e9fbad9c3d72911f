"""Move whatever is in the way of new results to `earlier/N`, so that nothing is destroyed.

Each move gets the next number, and the paths keep their place within the directory. Nothing deletes
these folders, and readers of the directory do not look into them.
"""

from __future__ import annotations

import itertools
import os
import textwrap
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from .files import move
from .notices import say

EARLIER_FOLDER = "earlier"


def keep_earlier(directory: Path, paths: Iterable[Path]) -> Path | None:
    """Move those `paths` in `directory` that exist to a new folder `earlier/N`, and say so.

    Returns:
        That folder, or None if there was nothing to move.

    Raises:
        OSError: if a path cannot be moved. The others then stay too.
    """
    names = [path.relative_to(directory) for path in dict.fromkeys(paths) if os.path.lexists(path)]
    if not names:
        return None
    kept = new_earlier_folder(directory)
    try:
        move_all((directory / name, kept / name) for name in names)
    except BaseException:
        with suppress(OSError):  # Only empty folders are removed.
            kept.rmdir()
            kept.parent.rmdir()
        raise
    listed = ", ".join(dict.fromkeys(name.parts[0] for name in names))
    say(f"moved the earlier {textwrap.shorten(listed, 100, placeholder=' ...')} to {kept}")
    return kept


def earlier_folders(directory: Path) -> list[Path]:
    """Return the folders `earlier/N` of a directory."""
    return [path for path in directory.glob(f"{EARLIER_FOLDER}/*") if path.name.isdecimal()]


def new_earlier_folder(directory: Path) -> Path:
    """Create an empty `earlier/N` with a higher number than all others."""
    (directory / EARLIER_FOLDER).mkdir(exist_ok=True)
    highest = max((int(path.name) for path in earlier_folders(directory)), default=0)
    for number in itertools.count(highest + 1):
        folder = directory / EARLIER_FOLDER / str(number)
        with suppress(FileExistsError):  # Another process was first.
            folder.mkdir()
            return folder
    raise AssertionError("there is always another number")


def move_all(moves: Iterable[tuple[Path, Path]]) -> None:
    """Move each source that exists to its target, in order. If one fails, undo the others."""
    with ExitStack() as rollback:
        for source, target in moves:
            if not os.path.lexists(source):
                continue
            for folder in reversed([parent for parent in target.parents if not parent.exists()]):
                folder.mkdir()
                rollback.callback(folder.rmdir)
            move(source, target)
            rollback.callback(move, target, source)
        rollback.pop_all()
