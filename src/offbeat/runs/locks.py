"""The locks that let only one run, or one grid of runs, use a directory at a time."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from filelock import lock_descriptor

from ..util.files import GRID_LOCK_NAME

LOCK_FILE_NAME = ".lock"
"""A file that exists in a run directory during a run, or after the run was killed.

Runs lock this file because, over NFS and Lustre, a directory's lock holds on one machine only.
"""


@contextmanager
def lock_run_directory(directory: Path, error: type[ValueError] = ValueError) -> Generator[None]:
    """Lock a run directory until the `with` block or the process ends, or raise `error`."""
    path = directory / LOCK_FILE_NAME
    try:
        # Make the file private, because anyone who can open it can also hold the lock.
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as failure:
        raise error(
            f"cannot open {path}: {failure.strerror}; delete it if no run is using the directory"
        ) from failure
    with _holding(path, descriptor, error(_in_progress_message(directory))):
        yield


@contextmanager
def lock_grid_directory(
    manifest: Path, kind: str, error: type[ValueError] = ValueError
) -> Generator[None]:
    """Create and lock the directory of a `kind` of grid, such as "sweep", or raise `error`."""
    directory, path = manifest.parent, manifest.with_name(GRID_LOCK_NAME)
    refusal = error(
        f"another process is running the {kind} in {directory}; wait for it to end, or use a "
        "directory for each task"
    )
    directory.mkdir(parents=True, exist_ok=True)
    with _holding(path, _open_for_team(path), refusal):
        yield


def _open_for_team(path: Path) -> int:
    """Open or create a lock file that will not block other users if this process is killed."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    except PermissionError:
        if not path.exists():
            raise
        return os.open(path, os.O_RDONLY)  # Only NFS needs more than this for a lock.
    with suppress(OSError):  # Only its owner can do this.
        path.chmod(0o644 | (path.parent.stat().st_mode & 0o022))
    return descriptor


@contextmanager
def _holding(path: Path, descriptor: int, refusal: ValueError) -> Generator[None]:
    """Lock an open file for the block, and then delete and close it."""
    try:
        if not hold(descriptor) or not _is_still_at(path, descriptor):
            raise refusal
        try:
            yield
        finally:
            with suppress(OSError):
                path.unlink()  # A private file would keep other users from copying the directory.
    finally:
        os.close(descriptor)
        if sys.platform == "win32":
            # Try again after closing it: Windows cannot delete a file that is open.
            with suppress(OSError):
                path.unlink()


def require_unlocked(directory: Path, error: type[ValueError] = ValueError) -> None:
    """Raise `error` if a run holds the lock. A lock file that cannot be opened counts as free."""
    with suppress(OSError), (directory / LOCK_FILE_NAME).open("r+b") as file:
        if not hold(file.fileno()):
            raise error(_in_progress_message(directory))


def hold(descriptor: int) -> bool:
    """Lock a file until it is closed or the process ends. Return False if it is already locked.

    `filelock.FileLock` would refuse a teammate's lock file. Where the file system has no locks, it
    would also take the file of a killed job for a lock.
    """
    try:
        return lock_descriptor(descriptor, blocking=False)
    except OSError:
        return True  # Not every file system has locks.


def _is_still_at(path: Path, descriptor: int) -> bool:
    """Return whether an open file is still at `path`. A run that just ended has unlinked it."""
    with suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _in_progress_message(directory: Path) -> str:
    return (
        f"the run in {directory} is still in progress; stop it first, or choose another directory"
    )
