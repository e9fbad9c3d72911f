"""Atomic writes of files and directories, and checksums of their content."""

from __future__ import annotations

import errno
import filecmp
import mmap
import os
import shutil
import sys
import time
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PARTIAL_PREFIX = ".part-"
"""Name prefix of files and directories that are still being written."""
_OLD_PREFIX = f"{PARTIAL_PREFIX}old-"
"""Name prefix of a directory that is being replaced."""
GRID_LOCK_NAME = ".grid-lock"
"""The file that a sweep, comparison or study locks. It remains if that is killed."""
_FILE_MANAGERS_NAMES = {".DS_Store", "desktop.ini", "Thumbs.db", ".ipynb_checkpoints"}
_BLOCK_BYTES = 16 << 20
_RETRY_SECONDS = 3.0
_ACCESS_DENIED, _SHARING_VIOLATION = 5, 32
"""The errors with which Windows refuses to rename or replace a file that is open."""

Content = bytes | memoryview
"""Data in memory, or a view of a whole `MappedFile`."""


class MappedFile(mmap.mmap):
    """The mapping of a file that stays unmodified, so that its pages can be read again."""


def move(source: Path, target: Path, *, retry: bool = True) -> None:
    """Like `os.replace`, but on Windows wait a few seconds for other programs to close the files.

    Args:
        retry: if False, try only once. Writes of progress use this, so that training never stalls.

    Raises:
        OSError: if the move fails. If a file stays open, the message says which one to close.
    """
    deadline = time.monotonic() + (_RETRY_SECONDS if retry else 0)
    while True:
        try:
            return os.replace(source, target)
        except PermissionError as error:
            code = getattr(error, "winerror", None)
            if code not in (_ACCESS_DENIED, _SHARING_VIOLATION):
                raise
            if time.monotonic() >= deadline:
                path = target if code == _ACCESS_DENIED and target.exists() else source
                what = f"a file in {path}" if path.is_dir() else path
                raise PermissionError(
                    f"{what} is open in another program, or is read-only; close it and try again"
                ) from error
        time.sleep(0.05)


def partial_name() -> str:
    """Return a random name for a file or directory that is being written."""
    return f"{PARTIAL_PREFIX}{os.urandom(4).hex()}"


@contextmanager
def atomic_write(path: Path, *, retry: bool = True) -> Generator[Path]:
    """Yield a temporary path that atomically replaces `path` if the `with` block succeeds.

    A file that already has the new content is left alone, since another program may hold it open.
    `retry` is passed to `move`.
    """
    # Each writer has its own file. The name ends like `path`, since libraries read the suffix.
    part = path.with_name(f"{partial_name()}-{path.name}")
    try:
        yield part
        if not are_equal(part, path):
            move(part, path, retry=retry)
    except OSError as error:
        if error.errno is not None and error.filename is None:  # A failed write names no file.
            error.filename = str(path)
        raise
    finally:
        with suppress(OSError):  # It was moved, or another program is reading it.
            part.unlink()


def are_equal(first: Path, second: Path) -> bool:
    """Return whether both paths are readable files with the same content."""
    with suppress(OSError):
        return filecmp.cmp(first, second, shallow=False)
    return False


def write_text(path: Path, text: str) -> None:
    """Atomically replace `path` with a UTF-8 text file."""
    with atomic_write(path) as part:
        part.write_text(text, encoding="utf-8")


def content_names(directory: Path) -> set[str]:
    """Return a directory's names, without drafts, a grid's lock and file managers' files."""
    names = {path.name for path in directory.glob("*")} - {*_FILE_MANAGERS_NAMES, GRID_LOCK_NAME}
    return {name for name in names if not name.startswith(PARTIAL_PREFIX)}


def cache_folders() -> list[Path]:
    """Return the folders that may hold cached files. New files go to the last one."""
    default, chosen = Path.home() / ".cache", Path(os.environ.get("XDG_CACHE_HOME", ""))
    roots = [default, chosen] if chosen.is_absolute() and chosen != default else [default]
    return [root / "offbeat" for root in roots]


def check_writable(directory: Path) -> None:
    """Raise OSError if no file can be created in a directory."""
    # On Windows, `tempfile` would try two billion names before it reports a denied access.
    probe = directory / partial_name()
    probe.open("xb").close()
    with suppress(OSError):  # Another program may already be reading it.
        probe.unlink()


def is_read_only(directory: Path) -> bool:
    """Return whether a directory exists, and this process may not create files in it."""
    try:
        check_writable(directory)
    except OSError as error:
        return error.errno in (errno.EACCES, errno.EPERM, errno.EROFS)
    return False


def write_directory(path: Path, contents: Iterable[tuple[str, Content]]) -> None:
    """Write a directory of named files in the given order, replacing any existing directory.

    If the process is killed at any point, `restore_interrupted` leaves either the old or the new
    directory complete.

    Raises:
        OSError: if the directory cannot be written. The partial copy is removed.
    """
    folder = path.parent
    draft = folder / f"{PARTIAL_PREFIX}{path.name}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _remove_partial(folder)
        draft.mkdir()
        for name, content in contents:
            _write_file(draft / name, content)
        _sync_directory(draft)
        if path.exists():
            # A nonempty directory cannot be replaced in one atomic step.
            old = folder / f"{_OLD_PREFIX}{path.name}"
            move(path, old)
            move(draft, path)
            shutil.rmtree(old, ignore_errors=True)
        else:
            move(draft, path)
        _sync_directory(folder)
        _sync_directory(folder.parent)
    except OSError:
        shutil.rmtree(draft, ignore_errors=True)
        raise


def crc32(content: Content) -> int:
    """Like `zlib.crc32`, but release the pages of a mapped file after reading them."""
    result = 0
    for block in _blocks(content):
        result = zlib.crc32(block, result)
    return result


def _blocks(content: Content) -> Iterator[memoryview]:
    """Yield `content` in blocks. The pages of a mapped file are released after each block."""
    view = memoryview(content)
    for start in range(0, len(view), _BLOCK_BYTES):
        yield view[start : start + _BLOCK_BYTES]
        if isinstance(view.obj, MappedFile) and sys.platform != "win32":
            view.obj.madvise(mmap.MADV_DONTNEED)


def restore_interrupted(folder: Path) -> None:
    """Restore directories in `folder` whose replacement was interrupted between its renames."""
    for old in folder.glob(f"{_OLD_PREFIX}*"):
        path = folder / old.name.removeprefix(_OLD_PREFIX)
        if not path.exists():
            move(old, path)


def _remove_partial(folder: Path) -> None:
    """Remove the partial directories that killed writers left behind."""
    restore_interrupted(folder)
    for leftover in folder.glob(f"{PARTIAL_PREFIX}*"):
        shutil.rmtree(leftover, ignore_errors=True)


def _write_file(path: Path, content: Content) -> None:
    """Write a file and sync it to disk."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | getattr(os, "O_BINARY", 0), 0o644)
    try:
        for rest in _blocks(content):
            while rest:
                rest = rest[os.write(fd, rest) :]
        os.fsync(fd)
    finally:
        os.close(fd)


def _sync_directory(directory: Path) -> None:
    if not hasattr(os, "O_DIRECTORY"):
        return  # Windows cannot open a directory.
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
