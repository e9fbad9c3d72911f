"""Detect the delimiter, titles and header of a table from its first rows.

`read_table` calls `detect_layout` before pandas parses the data. *Titles* are rows above the table,
such as a report's name. `extended` enables further heuristics, which the `CSV` problem uses.
"""

from __future__ import annotations

import csv
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from .number_text import is_number
from .text import DataError

_SAMPLE_ROWS = 200


class Row(NamedTuple):
    line: int
    cells: list[str]
    """The cell values, without trailing empty cells."""
    width: int
    """The number of cells, including trailing empty ones."""


class Layout(NamedTuple):
    names: tuple[str, ...]
    has_header: bool
    delimiter: str
    """A space stands for any number of spaces and tabs."""
    sample: list[Row]
    """The first data rows."""


def detect_layout(
    text: str, source: str, header: bool | None, delimiter: str | None, extended: bool
) -> tuple[Layout, str]:
    """Return the layout and the text of the data rows. See `read_table` for the arguments."""
    text = normalize_unicode(text)
    text, delimiter = _resolve_delimiter(text, delimiter, extended)
    rows = list(islice(split_rows(text, delimiter, source), _SAMPLE_ROWS))
    width = _usual_width(rows)
    rows = rows[_count_titles(rows, width) :]
    if rows and header is None:
        header = _is_header(rows[0].cells) or (extended and _is_numbered_header(rows))
    has_header = bool(rows and header)
    if has_header:
        header_row = rows.pop(0)
        names = _header_names(header_row, rows, width, delimiter)
    else:
        names = [str(k) for k in range(max(width, len(rows[0].cells) if rows else 0))]
    body = text.split("\n", rows[0].line - 1)[-1] if rows else ""
    column_names = tuple(number_repeated_names(names) if extended else names)
    return Layout(column_names, has_header, delimiter, rows), body


def _resolve_delimiter(text: str, delimiter: str | None, extended: bool) -> tuple[str, str]:
    """Return the text to parse, and its given, declared or detected one-character delimiter."""
    if hint := re.match(r'"?sep=(.)"?(?=\n)', text):  # Excel's declaration of the delimiter.
        text, delimiter = text[hint.end() :], delimiter or hint[1]
    # The parsers need a one-character delimiter, so replace `::` with a tab.
    if delimiter == "::" or (not delimiter and re.search(r"(?m)^\w+::\w+::", text[:4096])):
        text, delimiter = text.replace("::", "\t"), "\t"
    if delimiter == r"\t":  # As typed on a command line.
        delimiter = "\t"
    delimiter = delimiter or _detect_delimiter(text, extended)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise DataError(f"the delimiter must be one character such as ';', not {delimiter!r:.200}")
    return text, delimiter


def _header_names(header: Row, rows: Sequence[Row], width: int, delimiter: str) -> list[str]:
    """Return the column names, given the data `rows` and their usual `width`."""
    # Remove NumPy's comment prefix, and the names that pandas gives to unnamed columns.
    names = [re.sub(r"^(# |Unnamed: \d+$)", "", name) for name in header.cells]
    # R's write.table omits the name of the index, a first column of distinct values.
    lacks_one_name = delimiter.isspace() and len(names) == width - 1
    if lacks_one_name and len(rows) > 1 and len({row.cells[0] for row in rows}) == len(rows):
        names.insert(0, "")
    return names


def number_repeated_names(names: Iterable[str]) -> Iterator[str]:
    """Rename a repeated `x` to `x.1`, `x.2` and so on, as pandas does."""
    seen = Counter[str]()
    for name in names:
        yield f"{name}.{seen[name]}" if name and seen[name] else name
        seen[name] += 1


def normalize_unicode(text: str) -> str:
    """Normalize Unicode, so that values that look the same fall into one category."""
    return unicodedata.normalize("NFC", text).replace("\u00a0", " ")


def _lines(text: str) -> Iterator[str]:
    """Iterate over lines without the copy, at four bytes per character, that StringIO makes."""
    return map(re.Match[str].group, re.finditer(r".*\n|.+", text))


def split_rows(text: str, delimiter: str, source: str, first_line: int = 1) -> Iterator[Row]:
    """Yield the rows that are not empty. Unlike pandas, this knows their line numbers."""
    exhausted = False

    def lines() -> Iterator[str]:
        nonlocal exhausted
        yield from map(str.expandtabs, _lines(text)) if delimiter == " " else _lines(text)
        exhausted = True

    # A row that arrives after the last line has an unclosed quote. Strict mode would detect that
    # too, but it rejects a space after a closing quote.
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
                yield Row(line, cells, len(raw))
            line = first_line + reader.line_num
    except csv.Error as error:
        raise DataError(f"{source}, line {line}: {error}") from error


def _detect_delimiter(text: str, extended: bool) -> str:
    """Return the delimiter that splits the most rows into the same number of columns."""
    sample = "".join(islice(filter(str.strip, _lines(text)), _SAMPLE_ROWS))
    lines = re.sub(r'"[^"]*"', "x", sample).strip("\n").split("\n")

    def score(delimiter: str) -> int:
        # Count the lines with the most common width, if at least half have this delimiter.
        counts = Counter(line.count(delimiter) for line in lines if delimiter in line)
        return max(counts.values()) if 2 * counts.total() >= len(lines) else 0

    # The comma loses ties, since it also occurs in numbers and text.
    best = max("\t;|,", key=score)
    if extended and best == "\t" and _is_aligned_with_spaces(lines):
        return " "
    if score(best):
        return best
    # Fall back to spaces if most lines have several words. Otherwise there is only one column.
    return " " if 2 * sum(len(line.split()) > 1 for line in lines) > len(lines) else ","


def _is_aligned_with_spaces(lines: Sequence[str]) -> bool:
    """Return whether spaces separate numbers in lines that also have tabs."""

    def has_numbers(cell: str) -> bool:
        words = cell.split()
        return len(words) > 1 and all(map(is_number, words)) and not is_number(cell.strip())

    with_numbers = sum(any(map(has_numbers, line.split("\t"))) for line in lines)
    same_width = max(Counter(len(line.split()) for line in lines).values())
    # Most lines must have such numbers, and nearly all must have equally many words.
    return 2 * with_numbers > len(lines) and same_width >= 0.9 * (len(lines) - 1)


def _usual_width(rows: Sequence[Row]) -> int:
    """Return the most common number of cells in data rows."""
    data = [row for row in rows if any(map(is_number, row.cells))] or rows
    return Counter(len(row.cells) for row in data).most_common(1)[0][0] if data else 0


def _count_titles(rows: Sequence[Row], width: int) -> int:
    """Return the number of title and comment rows above the header or the data."""
    count = 0
    for k, (line, cells, _) in enumerate(rows[: min(len(rows) - 1, 20)]):
        if is_number(cells[0]) or (len(cells) >= width and any(map(is_number, cells))):
            break  # This is a data row.
        below = rows[k + 1]
        header_follows = _is_header(below.cells) and len(below.cells) >= width
        blank_line_follows = below.line > line + 1 and any(map(is_number, rows[-1].cells))
        if header_follows:
            is_short = len(cells) < width
        else:
            # One cell fewer could be a header that omits the index, so require two, or a lone cell.
            is_short = len(cells) < width - 1 or (len(cells) == 1 and width > 1)
        only_titles_above = count == k
        # A title is either separated from the header by a blank line, or is too short for a row of
        # the table and has only titles above it.
        if (header_follows and blank_line_follows) or (is_short and only_titles_above):
            count = k + 1
    return count


def _is_header(cells: Sequence[str]) -> bool:
    """Return whether a row has no numbers, or is the default header of pandas, as in `,0,1,2`."""
    numbered = list(cells) == ["", *map(str, range(len(cells) - 1))]
    return numbered or not any(map(is_number, cells))


def _is_numbered_header(rows: Sequence[Row]) -> bool:
    """Return whether the first row has consecutive numbers as names, as in `0,1,2,label`."""
    first = rows[0].cells
    below = [row.cells for row in rows[1:] if len(row.cells) == len(first)]
    numbered = [k for k, cell in enumerate(first) if is_number(cell)]
    if len(numbered) < 2 or not below or not all(first[k].isdecimal() for k in numbered):
        return False
    start = int(first[numbered[0]])
    if [first[k] for k in numbered] != [str(start + k) for k in range(len(numbered))]:
        return False
    named_columns = [
        (name, {row[k] for row in below}) for k, name in enumerate(first) if not is_number(name)
    ]
    if any(name in values for name, values in named_columns):
        return False
    # The row could still be data, so it must also differ in kind from those below. Either the
    # numbered columns hold mostly fractions, or a named column holds numbers or repeated labels.
    fractions = sum(not row[k].lstrip("-").isdecimal() for row in below for k in numbered)
    if 2 * fractions > len(below) * len(numbered):
        return True
    return any(
        all(map(is_number, values)) or (len(numbered) > 2 and 2 * len(values) < len(below))
        for _, values in named_columns
    )
