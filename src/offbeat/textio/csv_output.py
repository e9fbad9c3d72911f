"""Write CSV files in which a spreadsheet cannot mistake text for a formula, and read them back."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from pathlib import Path

from ..util.files import atomic_write
from .tables import read_table
from .text import DataError

# Text such as '=x, which already looks escaped, gets another apostrophe. `unescape` can then
# always remove exactly one.
_FORMULA = re.compile(r"'*(\s*[-+=@]|[\t\r])")
_SIGNED_NUMBER = re.compile(r"[-+](\d+\.?\d*|\.\d+)([eE][-+]?\d+)?|-inf")


def write_rows(
    path: Path, names: Iterable[str], rows: Iterable[Iterable[object]], *, retry: bool = True
) -> None:
    """Write a CSV file with `atomic_write`. Text that starts like a formula gets an apostrophe.

    That is text that starts with `=`, `+`, `-` or `@`. Numbers are unchanged.
    """
    with (
        atomic_write(path, retry=retry) as part,
        part.open("w", newline="", encoding="utf-8") as file,
    ):
        writer = csv.writer(file)
        writer.writerow(map(_escape, names))
        writer.writerows(map(_escape, row) for row in rows)


def append_row(path: Path, row: Iterable[object]) -> None:
    """Add a row to a file that `write_rows` wrote."""
    with path.open("a", newline="", encoding="utf-8") as file:
        csv.writer(file).writerow(map(_escape, row))


def read_rows(
    path: Path, required: Iterable[str] = (), encoding: str | None = None
) -> list[dict[str, str]]:
    """Read a file that `write_rows` wrote, with the original text of each cell.

    Raises:
        DataError: if the file is missing or malformed, or lacks a `required` column.
    """
    table = read_table(path, header=True, encoding=encoding)
    names = [unescape(name) for name in table.names]
    if missing := [name for name in required if name not in names]:
        raise DataError(f"missing columns {', '.join(missing)}")
    table.load_text(range(len(names)))
    rows = zip(*(table.text(k) for k in range(len(names))), strict=True)
    return [dict(zip(names, map(unescape, row), strict=True)) for row in rows]


def _escape(cell: object) -> object:
    if cell is None or isinstance(cell, int | float):
        return cell
    text = str(cell)
    return f"'{text}" if _FORMULA.match(text) and not _SIGNED_NUMBER.fullmatch(text) else text


def unescape(cell: str) -> str:
    """Return the original text of a cell that `write_rows` wrote."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell
