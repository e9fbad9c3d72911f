"""Exceptions that end a run, and helpers for reporting an exception."""

from __future__ import annotations

import os
import sysconfig
import traceback
from pathlib import Path

import torch

_LIBRARY_DIRECTORIES = tuple(
    os.path.join(folder, "")
    for folder in (
        sysconfig.get_path("stdlib"),
        sysconfig.get_path("purelib"),
        sysconfig.get_path("platlib"),
        os.path.dirname(torch.__file__),
        str(Path(__file__).parents[1]),
    )
)
"""The directories of the standard library, installed packages and offbeat itself."""


class RunError(Exception):
    """Raised when a run cannot continue. The message is a single line."""


class Diverged(RunError):
    """Raised when a loss, a gradient or the parameters are no longer finite."""


class NotResumed(RunError):
    """Raised when a run fails to resume. Its saved files are unchanged."""


class Unreachable(RunError, ConnectionError):
    """A rank could not connect to another."""


class TrainingFinished(RunError):
    """Raised by `distribute` on a rank that joins a job with `min_workers` after it has ended."""


class RoleError(RunError):
    """Raised when a method's coroutine fails, or awaits something that `Node` did not provide."""


class CaptureError(RunError, ValueError):
    """Raised when saving a node in the middle of a round, or loading a mismatched state."""


def is_failure(error: BaseException | None) -> bool:
    """Return whether a program that ends with this exception has failed."""
    return error is not None and not (isinstance(error, SystemExit) and error.code in (None, 0))


def user_code_location(error: BaseException) -> str:
    """Return the innermost traceback location in user code, such as " (net.py:12)", or ""."""
    frames = traceback.extract_tb(error.__traceback__)
    frames = [f for f in frames if not f.filename.startswith((*_LIBRARY_DIRECTORIES, "<"))]
    # Packages may also be installed for the user, or in the environment that this one extends.
    package_folders = {"site-packages", "dist-packages"}
    frames = [f for f in frames if package_folders.isdisjoint(Path(f.filename).parts)]
    return f" ({os.path.basename(frames[-1].filename)}:{frames[-1].lineno})" if frames else ""
