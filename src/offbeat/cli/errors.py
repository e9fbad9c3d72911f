"""Command-line errors: one line that names the problem, the value and the remedy."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from ..util.errors import input_error_text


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
        raise UsageError(input_error_text(error, *also)) from error


@contextmanager
def writing(out: object) -> Generator[None]:
    """Turn a ValueError, or a failure to write the path of `--out`, into UsageError."""
    try:
        yield
    except ValueError as error:
        raise UsageError(one_line(error)) from error
    except OSError as error:
        raise UsageError(f"cannot write --out {out}: {error.strerror or error}") from error
