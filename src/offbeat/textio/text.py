"""Read users' text files."""

from __future__ import annotations

import re
from pathlib import Path

from ..util.arguments import quoted
from ..util.compressed import READ_ERRORS, read_bytes

_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""The signatures of ZIP files, including .xlsx, and of older Office files."""
_SAVE_AS_UTF8 = 'save the file as UTF-8, which Excel calls "CSV UTF-8"'


class DataError(ValueError):
    """A dataset or input file is missing, corrupt or cannot be downloaded."""


def read_text(
    path: Path | str, what: str = "file", *, encoding: str | None = None, verbatim: bool = False
) -> str:
    """Return the contents of a text file, which may be compressed as .gz, .bz2 or .xz.

    Args:
        path: the file; `~` is expanded.
        what: how error messages refer to the file, such as "edge list".
        encoding: the value of `problem.encoding`, which error messages then name. Default: UTF-8.
        verbatim: keep the line endings, a byte order mark and NULs.

    Raises:
        DataError: if the file cannot be read or is not text in this encoding.
    """
    name = f"{what} {path}"
    try:
        return _decode(_read(Path(path).expanduser(), name), name, encoding, verbatim)
    except MemoryError:
        raise DataError(f"{name} does not fit in memory; use a part of it") from None


def read_lines(path: Path | str, what: str = "file") -> list[str]:
    """Return the lines of `read_text`, including empty ones, without their line endings."""
    text = read_text(path, what)
    # `splitlines` also splits at characters such as U+2028, which would misalign parallel text.
    return text.removesuffix("\n").split("\n") if text else []


def check_encoding(encoding: str | None) -> None:
    """Raise ValueError unless `encoding` is None or the name of a text encoding."""
    try:
        "".encode("utf-8" if encoding is None else encoding)
    except LookupError, TypeError, ValueError:
        raise ValueError(
            f"encoding is {quoted(encoding)}; pass the name of a text encoding, such as cp1252"
        ) from None


def _read(file: Path, name: str) -> bytes:
    try:
        content = read_bytes(file)
    except FileNotFoundError:
        raise DataError(f"{name} does not exist") from None
    except IsADirectoryError:
        raise DataError(f"{name} is a directory") from None
    except READ_ERRORS as error:
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"{name} cannot be read: {reason}") from error
    if content.startswith(_WORKBOOKS):
        raise DataError(f"{name} is a workbook or an archive; save it as CSV or plain text")
    return content


def _decode(content: bytes, name: str, encoding: str | None, verbatim: bool) -> str:
    codec = encoding or "utf-8"
    advice = _SAVE_AS_UTF8
    if encoding is not None:
        advice += ", or set problem.encoding to the file's encoding, such as cp1252 or utf-16"
    try:
        text = content.decode(codec)
    except UnicodeDecodeError as error:
        line = _last_line(error.object[: error.start].decode(codec, "replace"))
        raise DataError(f"{name}, line {line}: not {codec.upper()} text; {advice}") from error
    if verbatim:
        return text
    if "\0" in text:
        line = _last_line(text[: text.index("\0")])
        raise DataError(f"{name}, line {line}: found a NUL character; remove it, or {advice}")
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def _last_line(text: str) -> int:
    return 1 + len(re.findall(r"\r\n?|\n", text))
