"""Create output directories, and lock them so that only one run uses each at a time."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from ..experiments import locks
from .errors import UsageError, one_line, usage_errors

# To "claim" a directory is to lock it. These raise UsageError if another run holds the lock.
claimed = partial(locks.claimed, error=UsageError)
require_unclaimed = partial(locks.require_unclaimed, error=UsageError)


@contextmanager
def output_directory(out: str | None, name: str) -> Generator[Path]:
    """Create the directory `out`, or by default runs/<time>-<name>.

    On exit, remove any new folders that are still empty. A ValueError becomes a UsageError.
    """
    wanted = Path("runs") if out is None else Path(out)
    new_folders: list[Path] = []
    try:  # An interrupt may arrive as soon as a directory exists, so clean up from here on.
        try:
            if out is not None and wanted.is_dir():
                _require_empty(wanted)
                require_unclaimed(wanted)
            new_folders += [folder for folder in (wanted, *wanted.parents) if not folder.exists()]
            wanted.mkdir(parents=True, exist_ok=True)
            directory = wanted
            if out is None:
                directory = _timestamped_directory(wanted, name)
                new_folders.insert(0, directory)
            with tempfile.TemporaryFile(dir=directory):  # Check that it is writable.
                pass
        except OSError as error:
            reason = error.strerror or error
            if out is None:
                where = f"{wanted.absolute()}: {reason}; choose another directory with --out"
            else:
                where = f"--out {wanted}: {reason}"
            raise UsageError(f"cannot write to {where}") from error
        yield directory
    except ValueError as error:
        raise UsageError(one_line(error)) from error
    finally:
        for folder in new_folders:
            with suppress(OSError):  # It is not empty, or another run has already removed it.
                folder.rmdir()


@contextmanager
def claimed_output(out: str | None, name: str) -> Generator[Path]:
    """Like `output_directory`, but keeps other commands out of the directory."""
    with output_directory(out, name) as directory, claimed(directory):
        _require_empty(directory)  # Another command may have finished before the claim.
        yield directory


def _require_empty(directory: Path) -> None:
    if any(directory.glob("checkpoints/*/checkpoint.json")):
        raise UsageError(
            f"--out {directory} is not empty; continue its run with --resume {directory} instead "
            "of --out, or choose another directory"
        )
    if not is_empty(directory):
        raise UsageError(f"--out {directory} is not empty; choose another directory")


@contextmanager
def existing_directory(directory: Path) -> Generator[Path]:
    """Check that an existing run directory is writable. Invalid input leaves it unchanged."""
    try:
        # Without this check, a method that keeps no journals would fail only after training.
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise UsageError(f"cannot write to {directory}: {error.strerror or error}") from error
    with usage_errors():
        yield directory


def _timestamped_directory(where: Path, name: str) -> Path:
    """Create a timestamped directory, numbered if another run started in the same second."""
    for k in itertools.count(1):
        counted = f"-{k}" if k > 1 else ""
        directory = where / f"{datetime.now():%Y%m%d-%H%M%S}-{name}{counted}"
        with suppress(FileExistsError):
            directory.mkdir(parents=True)  # `where` may have been removed by a run that ended.
            return directory
    raise AssertionError("there is always another number")


def is_empty(directory: Path, *but: Path) -> bool:
    """Return whether a run directory is empty, apart from its lock and the files in `but`."""
    return set(directory.iterdir()) <= {directory / locks.LOCK, *but}
