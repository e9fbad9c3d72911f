"""Exceptions that end a run, and helpers for reporting and classifying errors."""

from __future__ import annotations

import os
import sysconfig
import traceback
from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path

import torch

from .notices import Note, kind_of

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


class Failure(StrEnum):
    """The kind of a run's error. Its value is saved."""

    DIVERGED = "diverged"
    STOPPED = "stopped early"
    INTERRUPTED = "interrupted"
    NO_RATE = "failed at every learning rate"
    CUT_SHORT = "training raised"
    """An exception left `simulate`, which saved the partial run."""
    EXCEPTION = "exception"
    BAD_DATA = "non-finite data"
    OTHER = "other"
    """A result such as a simulated crash or a deadlock."""
    NONE = "none"

    @property
    def is_exception(self) -> bool:
        """Whether the user's code, data or machine is the cause, so that a rerun may succeed."""
        return self in (Failure.CUT_SHORT, Failure.EXCEPTION, Failure.BAD_DATA)


class RunError(Exception):
    """Raised when a run cannot continue. The message is a single line."""

    failure = Failure.OTHER

    def __init__(self, *args: object, failure: Failure | None = None) -> None:
        super().__init__(*args)
        self.failure = failure or self.failure

    def as_note(self) -> Note:
        """Return the `error` of the run that this exception ended."""
        return Note(str(self), self.failure)


class Diverged(RunError):
    """Raised when a loss, a gradient or the parameters are no longer finite."""

    failure = Failure.DIVERGED


class NotResumed(RunError):
    """Raised when a run fails to resume. Its saved files are unchanged."""


class TrainingFinished(RunError):
    """Raised by `distribute` on a rank that joins a job with `min_workers` after it has ended."""


class RoleError(RunError):
    """Raised when a method's coroutine fails, or awaits something that `Node` did not provide."""


class CaptureError(RunError, ValueError):
    """Raised when saving a node in the middle of a round, or loading a mismatched state."""


def failure_of(error: str | None) -> Failure:
    """Return the kind of a run's error."""
    if not error:
        return Failure.NONE
    return Failure(kind_of(error) or Failure.OTHER)


def have_diverged(errors: Iterable[str | None]) -> bool:
    """Return whether some runs failed, and all of those diverged."""
    return {failure_of(error) for error in errors if error} == {Failure.DIVERGED}


def error_fields(error: str | None) -> dict[str, str | None]:
    """Return the entries that save an error. `migrations.kinds.read_error` reads them."""
    return {"error": error and str(error), "error_kind": error and failure_of(error).value}


def is_failure(error: BaseException | None) -> bool:
    """Return whether a program that ends with this exception has failed."""
    return error is not None and not (isinstance(error, SystemExit) and error.code in (None, 0))


def user_code_location(error: BaseException) -> str:
    """Return the innermost traceback location in user code, such as " (net.py:12)", or ""."""
    frames = _user_frames(error)
    return f" ({os.path.basename(frames[-1].filename)}:{frames[-1].lineno})" if frames else ""


def input_error_text(error: Exception, *also: type[Exception]) -> str:
    """Return one line about an error in the user's code or input. Raise any other error.

    Errors in the input are ValueError, TypeError and the types in `also`.
    """
    if location := user_code_location(error):
        return " ".join(f"{type(error).__name__}: {error}{location}".split())
    if isinstance(error, (ValueError, TypeError, *also)):
        return " ".join(str(error).split())
    raise error


def user_traceback(error: BaseException) -> str:
    """Format the frames of user code in which an exception or its cause was raised, if any."""
    cause = error.__cause__ if isinstance(error, RunError) else None
    return "".join(traceback.format_list(_user_frames(cause or error)))


def _user_frames(error: BaseException) -> list[traceback.FrameSummary]:
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if is_user_path(frame.filename)]


def is_user_path(file: str) -> bool:
    """Return whether a source file, which need not exist, is outside offbeat and libraries."""
    if file.startswith("<"):  # This is generated code, unless it is a cell of IPython.
        return file.startswith("<ipython")
    # Packages may also be installed for the user, or in the environment that this one extends.
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)
    return not (is_installed or file.startswith(_LIBRARY_DIRECTORIES))
