"""Journals: the folder of all nodes' journals, begun anew when a run goes on."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path


class Journals:
    """A folder made anew. What it held is kept beside it until the run has begun."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._earlier = folder.with_name(f"{folder.name}.earlier")
        self._made = False

    def make(self) -> None:
        """Have an empty folder.

        Raises:
            ValueError: in one line, why that cannot be.
        """
        try:
            if self._earlier.exists():
                # Whoever made it last was killed before the run had begun.
                self._have_again()
            if self.folder.exists():
                self.folder.rename(self._earlier)
            self._made = True
            self.folder.mkdir(parents=True)
        except OSError as error:
            reason = error.strerror or error
            raise ValueError(f"cannot write to {self.folder}: {reason}") from error

    def forget_earlier(self) -> None:
        """The run has begun: what there was before is of a course that is given up."""
        _remove(self._earlier)

    def forget_nodes(self, ranks: Iterable[int]) -> None:
        """These nodes departed before the others' journals were begun anew."""
        for rank in ranks:
            for path in self.folder.glob(f"node-{rank}.*"):
                path.unlink()

    def mark_survivors(self, ranks: Iterable[int]) -> None:
        """Keep whose models are those of the run's end.

        What nodes have seen of each other does not tell: one may have been lost when no other
        looked any more, or after what it held was written down.
        """
        marks = [self.folder / f"node-{rank}.survived" for rank in ranks]
        try:
            for mark in marks:
                mark.touch()
        except OSError:
            # Without any, a replay goes by what nodes have seen.
            for mark in marks:
                mark.unlink(missing_ok=True)

    def put_back(self) -> None:
        """The run has not begun: have again what there was before, if anything."""
        if self._made:
            self._have_again()

    def _have_again(self) -> None:
        _remove(self.folder)
        if self._earlier.exists():
            self._earlier.rename(self.folder)


def has_survived(journal: Path) -> bool | None:
    """Whether that node's model is one of the run's end; None if no journal there tells."""
    if journal.with_suffix(".survived").exists():
        return True
    return False if any(journal.parent.glob("node-*.survived")) else None


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
