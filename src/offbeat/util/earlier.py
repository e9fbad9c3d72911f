"""Move whatever is in the way of new results to `earlier/N`, so that nothing is destroyed.

Each move gets the next number, and the paths keep their place within the directory. Nothing deletes
these folders, and readers of the directory do not look into them.
"""

from __future__ import annotations

import itertools
import os
import shutil
import textwrap
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from .files import move, partial_name
from .notices import say

EARLIER_FOLDER = "earlier"


def keep_earlier(directory: Path, paths: Iterable[Path], *, copy: bool = True) -> Path | None:
    """Move those `paths` in `directory` that exist to a new folder `earlier/N`, and say so.

    With `copy`, the files directly in `directory`, such as those of a run, are first copied. If the
    process is killed, they are then complete in at least one of the two places.

    Returns:
        That folder, or None if there was nothing to move.

    Raises:
        OSError: if a path cannot be moved. The others then stay too.
    """
    names = [path.relative_to(directory) for path in dict.fromkeys(paths) if os.path.lexists(path)]
    if not names:
        return None
    files = [n for n in names if copy and len(n.parts) == 1 and (directory / n).is_file()]
    kept = new_earlier_folder(directory, files)
    try:
        move_all((directory / name, kept / name) for name in names)
    except BaseException:
        with suppress(OSError):  # Only copies and empty folders are removed.
            for name in files:
                if (directory / name).exists():
                    (kept / name).unlink(missing_ok=True)
            kept.rmdir()
            kept.parent.rmdir()
        raise
    listed = ", ".join(dict.fromkeys(name.parts[0] for name in names))
    say(f"moved the earlier {textwrap.shorten(listed, 100, placeholder=' ...')} to {kept}")
    return kept


def earlier_folders(directory: Path) -> list[Path]:
    """Return the folders `earlier/N` of a directory, by ascending number."""
    folders = [path for path in directory.glob(f"{EARLIER_FOLDER}/*") if path.name.isdecimal()]
    return sorted(folders, key=lambda path: int(path.name))


def new_earlier_folder(directory: Path, files: Iterable[Path] = ()) -> Path:
    """Create an `earlier/N` with a higher number than all others, and copies of these files."""
    draft = directory / EARLIER_FOLDER / partial_name()
    draft.mkdir(parents=True)
    try:
        for name in files:
            with suppress(OSError):  # Even on a full disk, the original can be moved there.
                shutil.copyfile(directory / name, draft / name)
        highest = max((int(path.name) for path in earlier_folders(directory)), default=0)
        for number in itertools.count(highest + 1):
            folder = draft.with_name(str(number))
            try:
                move(draft, folder)
                return folder
            except OSError:
                if not folder.exists():  # Otherwise, another process was first.
                    raise
    finally:
        shutil.rmtree(draft, ignore_errors=True)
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
