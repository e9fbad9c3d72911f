"""Create output directories, and lock them so that only one run uses each at a time."""

from __future__ import annotations

import itertools
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from ..runs import locks
from ..system.shell import quote
from ..util.files import check_writable, content_names
from .errors import UsageError, one_line, usage_errors

# To "claim" a directory is to lock it. These raise UsageError if another run holds the lock.
lock_directory = partial(locks.lock_run_directory, error=UsageError)
require_unclaimed = partial(locks.require_unlocked, error=UsageError)


@contextmanager
def output_directory(out: str | None, name: str) -> Generator[Path]:
    """Create the directory `out`, or by default runs/<time>-<name>.

    On exit, remove any new folders that are still empty. A ValueError becomes a UsageError.
    """
    new_folders: list[Path] = []
    try:  # An interrupt may arrive as soon as a directory exists, so clean up from here on.
        yield _create_directory(out, name, new_folders)
    except ValueError as error:
        raise UsageError(one_line(error)) from error
    finally:
        for folder in new_folders:
            with suppress(OSError):  # It is not empty, or another run has already removed it.
                folder.rmdir()


def _create_directory(out: str | None, name: str, new_folders: list[Path]) -> Path:
    """Return an empty, writable directory. Add its new folders to `new_folders`, deepest first."""
    requested = Path("runs") if out is None else Path(out)
    try:
        if out is not None and requested.is_dir():
            _require_empty(requested)
            require_unclaimed(requested)
        new_folders += [path for path in (requested, *requested.parents) if not path.exists()]
        requested.mkdir(parents=True, exist_ok=True)
        directory = requested
        if out is None:
            directory = _timestamped_directory(requested, name)
            new_folders.insert(0, directory)
        check_writable(directory)
    except OSError as error:
        reason = error.strerror or error
        if out is None:
            detail = f"{requested.absolute()}: {reason}; choose another directory with --out"
        else:
            detail = f"--out {requested}: {reason}"
        raise UsageError(f"cannot write to {detail}") from error
    return directory


@contextmanager
def locked_output_directory(out: str | None, name: str) -> Generator[Path]:
    """Like `output_directory`, but also lock the directory against other commands."""
    with output_directory(out, name) as directory, lock_directory(directory):
        _require_empty(directory)  # Another command may have finished before the claim.
        yield directory


def _require_empty(directory: Path) -> None:
    """Raise UsageError if the directory has files. Suggest `--resume` if it has a checkpoint."""
    if any(directory.glob("checkpoints/*/checkpoint.json")):
        raise UsageError(
            f"--out {directory} is not empty; continue its run with --resume {quote(directory)} "
            "instead of --out, or choose another directory"
        )
    if not is_empty(directory):
        raise UsageError(f"--out {directory} is not empty; choose another directory")


@contextmanager
def existing_directory(directory: Path) -> Generator[Path]:
    """Yield an existing directory if it is writable. The block runs under `usage_errors`."""
    try:
        # Fail now, because some methods write nothing here until training has ended.
        check_writable(directory)
    except OSError as error:
        raise UsageError(f"cannot write to {directory}: {error.strerror or error}") from error
    with usage_errors():
        yield directory


def _timestamped_directory(parent: Path, name: str) -> Path:
    """Create a timestamped directory, numbered if another run started in the same second."""
    for k in itertools.count(1):
        suffix = f"-{k}" if k > 1 else ""
        directory = parent / f"{datetime.now():%Y%m%d-%H%M%S}-{name}{suffix}"
        with suppress(FileExistsError):
            directory.mkdir(parents=True)  # `parent` may have been removed by a run that ended.
            return directory
    raise AssertionError("there is always another number")


def is_empty(directory: Path, *ignored: Path) -> bool:
    """Return whether a run directory is empty, apart from its lock and the `ignored` files."""
    paths = {directory / name for name in content_names(directory)}
    return paths <= {directory / locks.LOCK_FILE_NAME, *ignored}
