"""A private copy of the working directory, so that a script cannot overwrite the user's files.

`offbeat compare --script` runs each job in such a copy if the script has no {out} argument.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

MAX_BYTES, MAX_FILES = 10**9, 20_000
"""The limits on the working directory, above which it is not copied."""


def _entries(folder: Path, skipped: str) -> Iterator[Path]:
    """Yield the paths to copy, parents first. Omit directories that contain the file `skipped`."""
    for path in sorted(folder.iterdir()):
        if _should_link(path) or path.is_file():
            yield path
        elif path.is_dir() and not (path / skipped).exists():
            yield path
            yield from _entries(path, skipped)


def _should_link(path: Path) -> bool:
    """Return whether to link instead of copy: for symlinks, and directories like .git or .venv."""
    is_tool = path.is_dir() and (path.name.startswith(".") or (path / "pyvenv.cfg").exists())
    return path.is_symlink() or is_tool


@contextmanager
def working_copy(place: Path, skipped: str) -> Generator[Path]:
    """Copy the working directory into `place`, and afterwards keep only new or changed files.

    Directories that contain a file named `skipped`, such as earlier results, are not copied.

    Raises:
        ValueError: If the working directory is too large.
    """
    here, entries, size = Path.cwd(), list[Path](), 0
    for path in _entries(here, skipped):
        entries.append(path)
        size += path.lstat().st_size
        if size > MAX_BYTES or len(entries) > MAX_FILES:
            raise ValueError(
                f"each job would need a copy of {here}, which has over {MAX_BYTES / 1e9:g} GB or "
                f"{MAX_FILES:,} files; send the script's output to {{out}}, or run the command "
                "in a smaller directory with symbolic links to the data"
            )
    mtimes: dict[Path, int] = {}
    try:
        for path in entries:
            copy = place / path.relative_to(here)
            if _should_link(path):
                copy.symlink_to(path)
            elif path.is_dir():
                copy.mkdir()
            else:
                shutil.copy2(path, copy)
            mtimes[copy] = copy.lstat().st_mtime_ns
        yield place
    finally:
        for copy, modified in reversed(mtimes.items()):
            with suppress(OSError):  # The script has removed it, or written into the directory.
                if copy.is_dir() and not copy.is_symlink():
                    copy.rmdir()
                elif copy.lstat().st_mtime_ns == modified:
                    copy.unlink()


def absolute_parent_path(word: str) -> str:
    """Make `../path` or `--option=../path` absolute, so that it still works from the copy."""
    return re.sub(r"(^|=)(?=\.\.(/|$))", lambda match: f"{match[1]}{os.getcwd()}/", word, count=1)
