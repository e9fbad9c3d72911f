"""The lock that lets only one run use a run directory at a time."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..util.files import hold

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
    try:
        if not hold(descriptor) or not _is_still_at(path, descriptor):
            raise error(_in_progress_message(directory))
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


def _is_still_at(path: Path, descriptor: int) -> bool:
    """Return whether an open file is still at `path`. A run that just ended has unlinked it."""
    with suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _in_progress_message(directory: Path) -> str:
    return (
        f"the run in {directory} is still in progress; stop it first, or choose another directory"
    )
