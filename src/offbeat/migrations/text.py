"""The encoding of data files, which releases up to 0.19 detected and did not record."""

from __future__ import annotations

import codecs
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..util.compressed import READ_ERRORS, read_bytes
from ..util.file_cache import file_cache

_CSV_SETTINGS = {"path", "test", "max_categories", "delimiter", "decimal"}
_TEXT_SETTINGS = {"text", "data_dir", "length", "network", "evaluated"}
"""These mark a saved `CSV` and `CharacterText`. A subclass has them too, but another name."""
# UTF-32 comes first: its little-endian mark starts with that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def add_encoding(config: dict[str, Any]) -> None:
    """Write out the `encoding` in which a saved experiment's problem read its files."""
    problem = config.get("problem")
    if not isinstance(problem, dict) or not isinstance(problem.get("init_args"), dict):
        return
    arguments = problem["init_args"]
    encoding = None
    if arguments.keys() >= _CSV_SETTINGS:
        encoding = earlier_encoding(arguments["path"], arguments["test"])
    elif arguments.keys() >= _TEXT_SETTINGS:
        encoding = earlier_encoding(arguments["text"])
    if encoding:
        config["problem"] = problem | {"init_args": {"encoding": encoding} | arguments}


def earlier_encoding(*paths: object) -> str | None:
    """Return the encoding of the first of these files that was read, but not as plain UTF-8."""
    names = (os.path.expanduser(path) for path in paths if isinstance(path, str | Path))
    return next(filter(None, map(_detect, filter(os.path.isfile, names))), None)


@file_cache(lambda path: [path], maxsize=64)
def _detect(path: str) -> str | None:
    with suppress(MemoryError, *READ_ERRORS):  # Reading the data reports these.
        content = read_bytes(Path(path))
        for mark, encoding in _BYTE_ORDER_MARKS.items():
            if content.startswith(mark):
                return encoding
        # Windows-1252 was accepted only for isolated accents, without any valid UTF-8 sequence.
        if not content.isascii() and content.decode(errors="ignore").isascii():
            is_other = re.search(r"\0|[^\x00-\x7f]{4}", content.decode("cp1252"))
            return None if is_other else "cp1252"
        if b"\0" in content:  # A text now needs an encoding for these.
            return "utf-8"
    return None
