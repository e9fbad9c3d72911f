"""Replace saved results without losing the old or the new ones, even if a file is held open."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from pathlib import Path

from .earlier import earlier_folders, keep_earlier, move_all
from .files import PARTIAL_PREFIX, are_equal, partial_name

UNSAVED_FOLDER = ".unsaved"
"""It holds the runs that could not be moved into place. Nothing deletes it or searches it."""


@contextmanager
def draft_in(directory: Path) -> Generator[Path]:
    """Yield a new, empty folder in `directory`, and delete what is left of it afterwards."""
    draft = directory / partial_name()
    draft.mkdir(parents=True)
    try:
        yield draft
    finally:
        shutil.rmtree(draft, ignore_errors=True)


@contextmanager
def replacing_results(
    directory: Path, results: Sequence[str], others: Iterable[str] = ()
) -> Generator[Path]:
    """Yield a folder for files that then replace those in `directory`, which move to `earlier/N`.

    Args:
        results: the names of the files that hold the results. If they are equal to the new ones, or
            to kept ones, nothing is kept.
        others: the names of more files that belong to the earlier results.
    """

    def has_same_results(folder: Path) -> bool:
        names = [name for name in results if os.path.lexists(directory / name)]
        return bool(names) and all(are_equal(directory / name, folder / name) for name in names)

    with draft_in(directory) as draft:
        yield draft
        if not any(map(has_same_results, [draft, *earlier_folders(directory)])):
            names = [*results, *others, *sorted(os.listdir(draft))]
            keep_earlier(directory, [directory / name for name in names])
        replace_files(draft, directory, results, markers=[])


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
    move_all(moves)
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
