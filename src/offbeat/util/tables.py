"""Read delimited tables as spreadsheets, pandas, R and people write them.

NumPy parses tables that contain only numbers. The `csv` module parses all others and, unlike
pandas, reports the line of each row for error messages.
"""

from __future__ import annotations

import csv
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .text import DataError, read_text

Decimal = Literal[".", ","]

MISSING = frozenset({"", "?", "-", "na", "n/a", "#n/a", "<na>", "nan", "null", "none"})
"""Spellings of a missing number, in lower case."""
_SAMPLE_ROWS = 200
"""The number of rows from which the layout is detected."""
_NUMBER = {
    ".": re.compile(r"[-+]?(([1-9]\d{0,2}([, ']\d{3})+|\d+)(\.\d*)?|\.\d+)([eE][-+]?\d+)?"),
    ",": re.compile(r"[-+]?(([1-9]\d{0,2}([. ']\d{3})+|\d+)(,\d*)?|,\d+)([eE][-+]?\d+)?"),
}
# The group is kept: quoted text, a column named "#", "C#" and spreadsheet errors such as #N/A.
_COMMENT = re.compile(r'(?m)^"# .*|("[^"\n]*"|^#[,;]|[A-Za-z]#|#N/A|#[A-Z/0]+[!?])|#.*')
_TYPOGRAPHY = str.maketrans("\u2212\u00a0\u202f\u2019", "-  '")
_TO_PYTHON = {".": str.maketrans("", "", ", '"), ",": str.maketrans(",", ".", ". '")}


class _Row(NamedTuple):
    line: int
    cells: list[str]
    """Without trailing empty cells."""


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Table:
    """The data rows of a table. Columns are selected by name or by position.

    Args:
        source: the file name for error messages.
        names: the column names; "0", "1", ... without a header. An unnamed column, such as the
            index that pandas and R write, has the name "".
        has_header: whether the names come from the file.
        body: the text of the data rows.
        first_line: the line number at which `body` starts.
        delimiter: the column separator; a space stands for any number of spaces.
        decimal: the decimal separator, or None to detect it.
    """

    source: str
    names: tuple[str, ...]
    has_header: bool
    body: str
    first_line: int
    delimiter: str
    decimal: Decimal | None

    def __len__(self) -> int:
        return len(self._rows if self._matrix is None else self._matrix)

    def find(self, *names: str) -> int | None:
        """Return the position of the first of `names` that exists, ignoring case and spacing."""
        for name in names:
            found = [k for k, own in enumerate(self.names) if own == name]
            found = found or [k for k, own in enumerate(self.names) if _key(own) == _key(name)]
            if len(found) > 1:
                raise DataError(f"{self.source} has {len(found)} columns named {name!r}")
            if found:
                return found[0]
        return None

    def position(self, column: str | int) -> int:
        """Return the position of a column, or raise DataError with the available names."""
        found = self.find(column) if isinstance(column, str) else column
        if found is None or not -len(self.names) <= found < len(self.names):
            names = ", ".join(self.names[:20]) + (", ..." if len(self.names) > 20 else "")
            raise DataError(
                f"{self.source} has no column {column!r}; its columns are {names}"
                if names
                else f"{self.source} is empty"
            )
        return found % len(self.names)

    def text(self, column: str | int) -> list[str]:
        """Return the cells of a column, without quotes and surrounding whitespace."""
        k = self.position(column)
        return [cells[k] if k < len(cells) else "" for _, cells in self._rows]

    def is_numeric(self, column: str | int) -> bool:
        """Return whether most cells that are not missing are numbers.

        A typo does not turn a numeric column into text: `numbers` reports it.
        """
        if self._matrix is not None:
            return True
        cells = [cell for cell in self.text(column) if cell.lower() not in MISSING]
        return 2 * sum(map(_is_number, cells)) > len(cells)

    def numbers(self, column: str | int, *, missing: bool = False) -> NDArray[np.float64]:
        """Return a column of finite numbers; missing values become NaN if `missing` is set.

        Raises:
            DataError: with the line and value of the first invalid or ambiguous cell.
        """
        k = self.position(column)
        if self._matrix is not None:
            return self._matrix[:, k].copy()
        cells = [cell.translate(_TYPOGRAPHY) for cell in self.text(k)]
        decimal = self.decimal or _decimal_of(cells) or self._table_decimal
        pattern, plain = _NUMBER[decimal or "."], _TO_PYTHON[decimal or "."]
        values = np.array(
            [float(cell.translate(plain)) if pattern.fullmatch(cell) else np.nan for cell in cells]
        )
        where = f"column {self.names[k]!r}" if self.has_header else f"column {k + 1}"
        for row in np.flatnonzero(~np.isfinite(values)).tolist():
            if not (missing and cells[row].lower() in MISSING):
                raise self.error(row, f"expected a number in {where}, got {cells[row][:40]!r}")
        if decimal is None:
            for row, cell in enumerate(cells):
                if "," in cell:
                    either = f"{cell.replace(',', '')} or {cell.replace(',', '.')}"
                    raise self.error(row, f"{cell!r} in {where} is ambiguous; write {either}")
        return values

    def line(self, row: int) -> int:
        """Return the line number of a data row."""
        rows = _split(self.body, self.delimiter, self.source, self.first_line)
        return next(islice(rows, row, None)).line

    def error(self, row: int, message: str) -> DataError:
        """Return an error that names the file and the line of a data row."""
        return DataError(f"{self.source}, line {self.line(row)}: {message}")

    @cached_property
    def _rows(self) -> list[_Row]:
        rows = list(_split(self.body, self.delimiter, self.source, self.first_line))
        for line, cells in rows:
            if len(cells) > len(self.names):
                raise DataError(
                    f"{self.source}, line {line}: {len(cells)} values; expected {len(self.names)}"
                )
        if len(rows) > 2 and re.fullmatch(r"(?i)(grand )?totals?:?|sum:?", rows[-1].cells[0]):
            line, (word, *_) = rows[-1]
            if all(row.cells[0] != word for row in rows[:-1]):
                raise DataError(
                    f"{self.source}, line {line}: remove the {word!r} row below the data"
                )
        return rows

    @cached_property
    def _matrix(self) -> NDArray[np.float64] | None:
        """All cells, if they are plain finite numbers. This avoids creating a string per cell."""
        if not self.body or self.decimal == ",":
            return None
        delimiter = None if self.delimiter == " " else self.delimiter
        try:
            matrix = np.loadtxt(
                _lines(self.body), delimiter=delimiter, comments=None, quotechar='"', ndmin=2
            )
        except ValueError:
            return None
        return matrix if matrix.shape[1] == len(self.names) and np.isfinite(matrix).all() else None

    @cached_property
    def _table_decimal(self) -> Decimal | None:
        return _decimal_of([cell for row in self._rows[:_SAMPLE_ROWS] for cell in row.cells])


def read_table(
    path: Path | str,
    what: str = "file",
    *,
    header: bool | None = None,
    delimiter: str | None = None,
    decimal: Decimal | None = None,
    comments: bool = False,
) -> Table:
    """Read a table, skipping empty rows and titles above it.

    Args:
        path: the file, in any encoding and compression that `read_text` accepts.
        what: how error messages refer to a file that cannot be read.
        header: whether the first row has column names. By default, it does if it has no numbers.
        delimiter: by default, detected among tab, semicolon, bar, comma, `::` and spaces.
        decimal: by default, detected from the numbers.
        comments: whether `#` starts a comment.

    Raises:
        DataError: if the file cannot be read. Invalid rows are reported when they are accessed.
    """
    text = read_text(path, what)
    if comments:
        text = without_comments(text)
    return parse_table(text, str(path), header=header, delimiter=delimiter, decimal=decimal)


def without_comments(text: str) -> str:
    """Remove `#` comments, keeping line numbers."""
    return _COMMENT.sub(r"\1", text) if "#" in text else text


def parse_table(
    text: str,
    source: str,
    *,
    header: bool | None = None,
    delimiter: str | None = None,
    decimal: Decimal | None = None,
) -> Table:
    """Parse text as `read_table` does; `source` names it in error messages."""
    # Otherwise, values that look the same would be different categories.
    text = unicodedata.normalize("NFC", text).replace("\u00a0", " ")
    if hint := re.match(r'"?sep=(.)"?(?=\n)', text):  # Excel's declaration of the delimiter.
        text, delimiter = text[hint.end() :], delimiter or hint[1]
    if delimiter == "::" or (not delimiter and re.search(r"(?m)^\w+::\w+::", text[:4096])):
        text, delimiter = text.replace("::", "\t"), "\t"
    delimiter = "\t" if delimiter == r"\t" else delimiter or _detect_delimiter(text)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise DataError(f"the delimiter must be one character such as ';', not {delimiter!r}")
    rows = list(islice(_split(text, delimiter, source), _SAMPLE_ROWS))
    width = _usual_width(rows)
    rows = rows[_count_titles(rows, width) :]
    has_header = bool(rows) and (_is_header(rows[0].cells) if header is None else header)
    if has_header:
        names = [re.sub(r"^(# |Unnamed: \d+$)", "", name) for name in rows.pop(0).cells]
        if (
            delimiter.isspace()
            and len(names) == width - 1
            and len({row.cells[0] for row in rows}) == len(rows) > 1
        ):
            names.insert(0, "")  # R's write.table omits the name of the index.
    else:
        names = [str(k) for k in range(max(width, len(rows[0].cells) if rows else 0))]
    first_line = rows[0].line if rows else 1
    return Table(
        source=source,
        names=tuple(names),
        has_header=has_header,
        body=text.split("\n", first_line - 1)[-1] if rows else "",
        first_line=first_line,
        delimiter=delimiter,
        decimal=decimal,
    )


def _lines(text: str) -> Iterator[str]:
    """Iterate over lines without the copy, at four bytes per character, that StringIO makes."""
    return map(re.Match[str].group, re.finditer(r".*\n|.+", text))


def _split(text: str, delimiter: str, source: str, first_line: int = 1) -> Iterator[_Row]:
    """Yield the rows that are not empty."""
    exhausted = False

    def lines() -> Iterator[str]:
        nonlocal exhausted
        yield from map(str.expandtabs, _lines(text)) if delimiter == " " else _lines(text)
        exhausted = True

    # Strict mode would detect an unclosed quote too, but it rejects a space after a closing one.
    reader = csv.reader(lines(), delimiter=delimiter, skipinitialspace=True)
    line = first_line
    try:
        for raw in reader:
            if exhausted:
                raise csv.Error("a quote is never closed")
            cells = [cell.strip() for cell in raw]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield _Row(line, cells)
            line = first_line + reader.line_num
    except csv.Error as error:
        raise DataError(f"{source}, line {line}: {error}") from error


def _detect_delimiter(text: str) -> str:
    """Return the delimiter that splits the most rows into the same number of columns."""
    sample = "".join(islice(filter(str.strip, _lines(text)), _SAMPLE_ROWS))
    lines = re.sub(r'"[^"]*"', "x", sample).strip("\n").split("\n")

    def score(delimiter: str) -> int:
        counts = Counter(line.count(delimiter) for line in lines if delimiter in line)
        return max(counts.values()) if 2 * counts.total() >= len(lines) else 0

    # The comma loses ties, since it also occurs in numbers and text.
    best = max("\t;|,", key=score)
    if score(best):
        return best
    return " " if 2 * sum(len(line.split()) > 1 for line in lines) > len(lines) else ","


def _usual_width(rows: Sequence[_Row]) -> int:
    """Return the most common number of cells in data rows."""
    data = [row for row in rows if any(map(_is_number, row.cells))] or rows
    return Counter(len(row.cells) for row in data).most_common(1)[0][0] if data else 0


def _count_titles(rows: Sequence[_Row], width: int) -> int:
    """Return the number of title and comment rows above the header or the data."""
    count = 0
    for k, (line, cells) in enumerate(rows[: min(len(rows) - 1, 20)]):
        if _is_number(cells[0]) or (len(cells) >= width and any(map(_is_number, cells))):
            break
        below = rows[k + 1]
        names_follow = _is_header(below.cells) and len(below.cells) >= width
        apart = below.line > line + 1 and any(map(_is_number, rows[-1].cells))
        if names_follow:
            short = len(cells) < width
        else:
            short = len(cells) == 1 < width or len(cells) < width - 1
        if (names_follow and apart) or (short and count == k):
            count = k + 1
    return count


def _is_header(cells: Sequence[str]) -> bool:
    numbered = list(cells) == ["", *map(str, range(len(cells) - 1))]  # The default of pandas.
    return numbered or not any(map(_is_number, cells))


def _is_number(cell: str) -> bool:
    cell = cell.translate(_TYPOGRAPHY)
    return any(pattern.fullmatch(cell) for pattern in _NUMBER.values())


def _decimal_of(cells: Sequence[str]) -> Decimal | None:
    """Return the decimal separator of the first number that is valid with only one of them."""
    for cell in cells:
        if "." in cell or "," in cell:
            point, comma = _NUMBER["."].fullmatch(cell), _NUMBER[","].fullmatch(cell)
            if bool(point) != bool(comma):
                return "." if point else ","
    return None


def _key(name: str) -> str:
    return re.sub(r"[\s_-]+", "", name).casefold()
