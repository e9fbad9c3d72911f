"""Replace a saved run without losing either run, even if another program holds a file open."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .files import PARTIAL_PREFIX, are_equal, move

UNSAVED_FOLDER = ".unsaved"
"""It holds the runs that could not be moved into place. Nothing deletes it or searches it."""


def replace_files(draft: Path, folder: Path, names: Iterable[str], markers: Sequence[str]) -> None:
    """Move the contents of `draft` into `folder`, and delete `draft`. On failure, restore both.

    Args:
        names: the files of `folder` to delete, even if `draft` lacks them. Other files stay.
        markers: the files that mark `folder` as complete. They are removed first and added last.
    """
    others = sorted({*names, *os.listdir(draft)} - {*markers})
    changed = [*(name for name in others if not are_equal(draft / name, folder / name)), *markers]
    old = draft / "replaced"
    moves = [(folder / name, old / name) for name in reversed(changed)]
    moves += [(draft / name, folder / name) for name in changed]
    with ExitStack() as rollback:
        old.mkdir()
        rollback.callback(old.rmdir)
        for source, target in moves:
            if os.path.lexists(source):
                move(source, target)
                rollback.callback(move, target, source)
        rollback.pop_all()
    shutil.rmtree(draft, ignore_errors=True)


@contextmanager
def keeping_run(folder: Path, write: Callable[[Path], object]) -> Generator[None]:
    """If the block is refused a file, `write` the run of `folder` elsewhere and say where.

    `write` gets the path of a new folder in `UNSAVED_FOLDER`.
    """
    try:
        yield
    except PermissionError as error:
        is_draft = folder.name.startswith(PARTIAL_PREFIX)  # A cleanup deletes all that is in it.
        parent = (folder.parent if is_draft else folder) / UNSAVED_FOLDER
        name = folder.name.removeprefix(PARTIAL_PREFIX) if is_draft else "run"
        places = (parent / f"{name}-{k}" for k in itertools.count(1))
        try:
            kept = next(place for place in places if not place.exists())
            write(kept)
        except OSError:
            raise error from None
        raise PermissionError(f"{error}. The new run is kept in {kept}") from error
