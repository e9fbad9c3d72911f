"""Command-line errors: one line that names the problem, the value and the remedy."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from ..util.errors import user_code_location


class UsageError(ValueError):
    """Raised for invalid input. `main` prints the message and exits with code 2."""


def one_line(text: object) -> str:
    """Collapse each run of whitespace, including line breaks, to one space."""
    return " ".join(str(text).split())


@contextmanager
def usage_errors(*also: type[Exception]) -> Generator[None]:
    """Turn ValueError, TypeError, the types in `also` and errors of user code into UsageError."""
    try:
        yield
    except Exception as error:
        raise usage_error(error, *also) from error


def usage_error(error: Exception, *also: type[Exception]) -> UsageError:
    """Return the UsageError that `usage_errors` raises, or raise `error` if it is unexpected."""
    # If the user's own code raised it, name the file and line.
    if location := user_code_location(error):
        return UsageError(one_line(f"{type(error).__name__}: {error}{location}"))
    if isinstance(error, (ValueError, TypeError, *also)):
        return UsageError(one_line(error))
    raise error
