"""Read users' text files, whatever editor or operating system saved them."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import lzma
import re
import zlib
from pathlib import Path

from ..util.notices import say

_DECOMPRESSORS = {".gz": gzip.decompress, ".bz2": bz2.decompress, ".xz": lzma.decompress}
# UTF-32 comes first: its little-endian mark starts with that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}


class DataError(ValueError):
    """A dataset or input file is missing, corrupt or cannot be downloaded."""


def read_text(path: Path | str, what: str = "file", *, verbatim: bool = False) -> str:
    """Return the contents of a text file, which may be compressed as .gz, .bz2 or .xz.

    A byte order mark selects the encoding. Otherwise it is UTF-8, or Windows-1252 with a notice.

    Args:
        path: the file; `~` is expanded.
        what: how error messages refer to the file, such as "edge list".
        verbatim: keep the line endings, and in valid UTF-8 also a byte order mark and NULs.

    Raises:
        DataError: if the file cannot be read or is not text.
    """
    try:
        return _read(Path(path).expanduser(), f"{what} {path}", verbatim)
    except MemoryError:
        raise DataError(f"{what} {path} does not fit in memory; use a part of it") from None


def _read(file: Path, name: str, verbatim: bool) -> str:
    try:
        content = _DECOMPRESSORS.get(file.suffix.lower(), bytes)(file.read_bytes())
    except FileNotFoundError:
        raise DataError(f"{name} does not exist") from None
    except IsADirectoryError:
        raise DataError(f"{name} is a directory") from None
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"{name} cannot be read: {reason}") from error
    if verbatim:
        with contextlib.suppress(UnicodeDecodeError):
            return content.decode()
    text = _decode(content, name)
    if verbatim or "\r" not in text:
        return text
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_lines(path: Path | str, what: str = "file") -> list[str]:
    """Return the lines of `read_text`, including empty ones, without their line endings."""
    text = read_text(path, what)
    # `splitlines` also splits at characters such as U+2028, which would misalign parallel text.
    return text.removesuffix("\n").split("\n") if text else []


def _decode(content: bytes, name: str) -> str:
    # These are the signatures of ZIP files, including .xlsx, and of older Office files.
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise DataError(f"{name} is a workbook or an archive; save it as CSV or plain text")
    bom_encoding = next(
        (e for mark, e in _BYTE_ORDER_MARKS.items() if content.startswith(mark)), None
    )
    if bom_encoding is None and b"\0" in content:
        raise _nul_error(content, name)
    try:
        return content.decode(bom_encoding or "utf-8")
    except UnicodeDecodeError as error:
        text = content.decode("cp1252", errors="replace")
        # Accept Windows-1252 only for text with isolated accents. Valid UTF-8 sequences, undefined
        # bytes or four non-ASCII characters in a row suggest damage or another encoding.
        has_utf8 = not content.decode(errors="ignore").isascii()
        if bom_encoding or has_utf8 or re.search(r"\ufffd|[^\x00-\x7f]{4}", text):
            line = content.count(b"\n", 0, error.start) + 1
            raise DataError(
                f"{name}, line {line}: not valid {error.encoding.upper()}; save the file as UTF-8"
            ) from error
        say(f"{name} is not UTF-8; reading it as Windows-1252")
        return text


def _nul_error(content: bytes, name: str) -> DataError:
    # UTF-16 and UTF-32 have NULs between characters. Binary files have control or invalid bytes.
    if re.search(r"\0[^\0]\0|[\x01-\x08\ufffd]", content.decode(errors="replace")):
        return DataError(f"{name} is not a text file; save it as UTF-8")
    line = len(content[: content.index(0) + 1].splitlines())
    return DataError(f"{name}, line {line}: found a NUL character (byte 0); remove it")
