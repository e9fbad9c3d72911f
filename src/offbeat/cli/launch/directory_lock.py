"""Lock a run directory so that only one run uses it at a time, across machines."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from ...util.files import hold
from ..errors import UsageError

_LOCK = ".lock"
"""A file in a run directory while a run is at work there, or if that was killed.

Over NFS and Lustre a lock of the directory itself would hold on one machine only.
"""


@contextmanager
def claimed(directory: Path) -> Generator[None]:
    """Keep other runs out of a run directory. If this process ends, that lets them in."""
    path = directory / _LOCK
    try:
        # Whoever could open it could hold it.
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise UsageError(
            f"cannot open {path}: {error.strerror}; delete it if no run is using the directory"
        ) from error
    try:
        if not hold(file) or not _is_at(path, file):
            raise _going_on(directory)
        try:
            yield
        finally:
            with suppress(OSError):
                path.unlink()  # Others who copy the directory could not read it.
    finally:
        os.close(file)


def require_unclaimed(directory: Path) -> None:
    """Raise UsageError if a run of this user is at work in a directory, which may be read-only."""
    with suppress(OSError), (directory / _LOCK).open("r+") as file:
        if not hold(file.fileno()):
            raise _going_on(directory)


def is_empty(directory: Path, *but: Path) -> bool:
    """Whether a run directory holds no more than its lock, and these files."""
    return set(directory.iterdir()) <= {directory / _LOCK, *but}


def _is_at(path: Path, file: int) -> bool:
    """Whether an open file still has its name: a run that ended just now has removed it."""
    with suppress(OSError):
        return os.path.samestat(os.fstat(file), path.stat())
    return False


def _going_on(directory: Path) -> UsageError:
    return UsageError(
        f"the run in {directory} is still in progress; stop it first, or choose another directory"
    )
