"""Read tables as spreadsheets, pandas, R and people write them.

`read_table` returns a `Table`. A column that pandas parses as finite numbers is *plain* and is kept
as an array. Any other column is kept as `Cells`, which `numbers` converts on request. The text of a
plain column is loaded only when it is needed, by parsing the file again.

pandas parses the cells. Text that needs more work is converted once per distinct value.
"""

from __future__ import annotations

import io
import re
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .number_text import MISSING as MISSING
from .number_text import Decimal as Decimal
from .number_text import detect_decimal_separator, is_number, replace_typography, to_numbers
from .table_layout import (
    Layout,
    Row,
    detect_layout,
    normalize_unicode,
    number_repeated_names,
    split_rows,
)
from .text import DataError, read_text

if TYPE_CHECKING:
    from pandas import DataFrame

# Matches a comment, including one that a spreadsheet quoted. Group 1 instead matches text that must
# stay: a quoted cell, a column named "#", "C#", or an error such as #N/A.
_COMMENT = re.compile(r'(?m)^"# .*|("[^"\n]*"|^#[,;]|[A-Za-z]#|#N/A|#[A-Z/0]+[!?])|#.*')
_MISSING_SPELLINGS = sorted({"NaN", *(f(t) for t in MISSING for f in (str, str.upper, str.title))})
_CONVERTED_WORDS = ("true", "false", "inf", "infinity")
_INFINITIES = {"inf": np.inf, "-inf": -np.inf}


class Cells(NamedTuple):
    """A column of text: row i has `values[codes[i]]`. Values are in order of first appearance."""

    values: list[str]
    codes: NDArray[np.intp]

    @classmethod
    def of(cls, texts: Any) -> Cells:
        """Factorize an array of strings."""
        import pandas

        codes, values = pandas.factorize(texts)
        return cls(values.tolist(), codes)

    def map(self, function: Callable[[str], str]) -> Cells:
        """Apply a function to each value, merging those that become equal."""
        if (values := list(map(function, self.values))) == self.values:
            return self
        merged = Cells.of(np.array(values, dtype=object))
        return Cells(merged.values, merged.codes[self.codes])

    def where(self, test: Callable[[str], object]) -> NDArray[np.bool_]:
        """Return which values pass a test."""
        return np.fromiter(map(bool, map(test, self.values)), bool, len(self.values))

    def counts(self) -> NDArray[np.intp]:
        """Return the number of rows with each value."""
        return np.bincount(self.codes, minlength=len(self.values))

    def first_row(self, value: int) -> int:
        """Return the first row with the value at this index."""
        return int(np.argmax(self.codes == value))


class Table(ABC):
    """The data rows of a table. Columns are selected by name or by position.

    Attributes:
        source: the file name for error messages.
        names: the column names; "0", "1", ... without a header. An unnamed column, such as the
            index that pandas and R write, has the name "".
        has_header: whether the names come from the file.
        delimiter: the column separator; a space stands for any number of spaces.
        decimal: the decimal separator, or None to detect it.
        codes: the names of integer columns that the source declares to be categories.
        missing_labels: the values, in lower case, that stand for a missing category.
        on_mixed_decimals: if set, a column may use both decimal separators where no number is
            ambiguous, and this receives a notice.
    """

    has_header = True
    codes: frozenset[str] = frozenset()
    missing_labels = MISSING - {"-", "none"}  # These two may be real categories.
    on_mixed_decimals: Callable[[str], None] | None = None
    delimiter = ","
    _extended = True
    """The `extended` option of `read_table`."""
    _usual_decimal: Decimal | None = None
    """The decimal separator for columns whose own numbers do not reveal it."""

    def __init__(self, source: str, names: Iterable[str], decimal: Decimal | None) -> None:
        self.source, self.names = source, tuple(names)
        self.decimal: Decimal | None = decimal
        self._length = 0
        self._numbers: dict[int, NDArray[np.float64]] = {}
        """The plain columns, by position."""
        self._cells: dict[int, Cells] = {}
        """The text of all other columns, and of the plain ones that `load_text` has loaded."""
        self._positions_by_name = defaultdict[str, list[int]](list)
        for k, name in enumerate(self.names):
            self._positions_by_name[_normalize_name(name)].append(k)

    def __len__(self) -> int:
        return self._length

    def find(self, *names: str) -> int | None:
        """Return the position of the first of `names` that exists, ignoring case and spacing."""
        for name in names:
            similar = self._positions_by_name.get(_normalize_name(name), [])
            matches = [k for k in similar if self.names[k] == name] or similar
            if len(matches) > 1:
                raise DataError(f"{self.source} has {len(matches)} columns named {name!r}")
            if matches:
                return matches[0]
        return None

    def position(self, column: str | int) -> int:
        """Return the position of a column, or raise DataError with the available names."""
        k = self.find(column) if isinstance(column, str) else column
        if k is None or not -len(self.names) <= k < len(self.names):
            names = ", ".join(self.names[:20]) + (", ..." if len(self.names) > 20 else "")
            if not names:
                raise DataError(f"{self.source} is empty")
            raise DataError(f"{self.source} has no column {column!r}; its columns are {names}")
        return k % len(self.names)

    def load_text(self, columns: Iterable[str | int]) -> None:
        """Prepare `cells` for several columns of numbers in one pass over the file."""
        if absent := sorted(set(map(self.position, columns)) - self._cells.keys()):
            self._cells.update(zip(absent, self._read_text(absent), strict=True))

    def cells(self, column: str | int) -> Cells:
        """Return the text of a column, without quotes and surrounding whitespace."""
        if (k := self.position(column)) not in self._cells:
            self.load_text([k])
        return self._cells[k]

    def text(self, column: str | int) -> list[str]:
        """Return `cells` as one string per row."""
        values, codes = self.cells(column)
        return np.array(values, dtype=object)[codes].tolist()

    def is_plain(self, column: str | int) -> bool:
        """Return whether pandas parsed a column as finite numbers, some of which may be missing."""
        return self.position(column) in self._numbers

    def is_numeric(self, column: str | int) -> bool:
        """Return whether most cells that are not missing are numbers.

        A typo does not turn a numeric column into text: `numbers` reports it.
        """
        if self.is_plain(column):
            return True
        cells = self.cells(column)
        counts = cells.counts()
        numbers = counts[cells.where(is_number)].sum()
        return bool(numbers and 2 * numbers > counts[~cells.where(is_missing)].sum())

    def numbers(
        self, column: str | int, *, missing: bool = False, infinite: bool = False
    ) -> NDArray[np.float64]:
        """Return a column of finite numbers. The options allow NaN and infinity.

        Raises:
            DataError: with the line and value of the first invalid or ambiguous cell.
        """
        values = self._numbers.get(self.position(column))
        if values is not None and (missing or not np.isnan(values).any()):
            return values.copy()
        return self.convert(column, self.cells(column), missing=missing, infinite=infinite)

    def convert(
        self, column: str | int, cells: Cells, *, missing: bool = False, infinite: bool = False
    ) -> NDArray[np.float64]:
        """Like `numbers`, but convert `cells`, which may be an edited copy of the column."""
        texts, where = list(map(replace_typography, cells.values)), self.describe(column)
        decimal = self.decimal or detect_decimal_separator(texts) or self._usual_decimal
        values = to_numbers(texts, decimal or ".")
        if self.on_mixed_decimals and _fill_with_other_separator(values, texts, decimal):
            self.on_mixed_decimals(f"{self.source}: {where} has both decimal points and commas")
        for k in np.flatnonzero(~np.isfinite(values)).tolist():
            if infinite and texts[k].lower() in _INFINITIES:
                values[k] = _INFINITIES[texts[k].lower()]
            elif not (missing and is_missing(texts[k])):
                message = f"expected a number in {where}, got {texts[k][:40]!r}"
                raise self.error(cells.first_row(k), message)
        if decimal is None and (k := self._first_ambiguous(texts)) is not None:
            grouped, fraction = re.sub("[.,]", "", texts[k]), texts[k].replace(",", ".")
            remedy = f"write {grouped} or {fraction}"
            if self._extended:
                remedy = f"it may be {grouped} or {fraction}, so set problem.decimal to '.' or ','"
            raise self.error(cells.first_row(k), f"{texts[k]!r} in {where} is ambiguous; {remedy}")
        return values[cells.codes]

    def _first_ambiguous(self, texts: Sequence[str]) -> int | None:
        """Return the index of a number such as 1,234, which may be a fraction or an integer.

        This is called only if no number in the column reveals the decimal separator.
        """
        commas, points = ([k for k, text in enumerate(texts) if mark in text] for mark in ",.")
        if not self._extended:
            return commas[0] if commas else None
        # A comma in a comma-separated file was quoted, and is taken to group digits.
        if commas and (points or self.delimiter != ","):
            return commas[0]
        # Every point is followed by three digits here. If many such values occur next to integers
        # such as 950, the points probably group digits.
        looks_grouped = len(points) >= 20 and any(map(str.isdecimal, texts))
        return points[0] if points and (looks_grouped or self.delimiter == ";") else None

    def mark_missing(self, spellings: Collection[str]) -> None:
        """Treat cells with one of these values as empty."""
        texts = {spelling.strip().lower() for spelling in spellings}
        numbers = to_numbers(list(texts), self.decimal or self._usual_decimal or ".")
        affected = [k for k, values in self._numbers.items() if np.isin(values, numbers).any()]
        self.load_text(affected)
        for k in affected:
            is_marker = np.isin(self._numbers[k], numbers)
            self._numbers[k] = np.where(is_marker, np.nan, self._numbers[k])
        for k, cells in self._cells.items():
            self._cells[k] = cells.map(lambda text: "" if text.lower() in texts else text)

    def describe(self, column: str | int) -> str:
        """Return how error messages refer to a column."""
        k = self.position(column)
        # Settings such as `ignore` count the columns from 0.
        return f"column {self.names[k]!r}" if self.has_header else f"column {k} (counted from 0)"

    def error(self, row: int, message: str) -> DataError:
        """Return an error that names the file and the line of a data row."""
        return DataError(f"{self.source}, line {self.line(row)}: {message}")

    def line(self, row: int) -> int:
        """Return the line number of a data row."""
        return row + 1

    @abstractmethod
    def _read_text(self, columns: list[int]) -> Iterable[Cells]: ...

    def _keep_if_plain(self, k: int, values: NDArray[np.float64]) -> None:
        """Store column `k` as plain, unless it has an infinity or only missing values."""
        if not (np.isinf(values).any() or np.isnan(values).all()):
            self._numbers[k] = values


class FrameTable(Table):
    """The columns of a DataFrame, preceded by the named levels of its index."""

    def __init__(self, frame: DataFrame, source: str, decimal: Decimal | None = None) -> None:
        if levels := [name for name in frame.index.names if name and name not in frame.columns]:
            frame = frame.reset_index(levels)
        names = (re.sub(r"^Unnamed: \d+$", "", str(name).strip()) for name in frame.columns)
        super().__init__(source, number_repeated_names(names), decimal)
        columns: list[Any] = [column for _, column in frame.items()]
        self._columns = [c.dt.total_seconds() if c.dtype.kind == "m" else c for c in columns]
        self._length = len(frame)
        self.codes = frozenset(
            name
            for name, column in zip(self.names, columns, strict=True)
            if column.dtype.name == "category" and column.cat.categories.dtype.kind in "iu"
        )
        for k, column in enumerate(self._columns):
            if column.dtype.kind in "iuf":
                self._keep_if_plain(k, column.to_numpy(np.float64, na_value=np.nan))
        self.load_text(k for k in range(len(self.names)) if k not in self._numbers)

    def error(self, row: int, message: str) -> DataError:
        return DataError(f"{self.source}, row {self.line(row)}: {message}")

    def _read_text(self, columns: list[int]) -> Iterator[Cells]:
        for column in (self._columns[k] for k in columns):
            texts = column.astype(str).to_numpy(object, copy=True)
            texts[column.isna().to_numpy()] = ""
            yield Cells.of(texts).map(lambda text: normalize_unicode(text).strip())


class _TextTable(Table):
    """A table parsed from delimited text."""

    def __init__(
        self, source: str, layout: Layout, body: str, decimal: Decimal | None, extended: bool
    ) -> None:
        super().__init__(source, layout.names, decimal)
        self.has_header, self.delimiter = layout.has_header, layout.delimiter
        self._extended, self._sample = extended, layout.sample
        self._usual_decimal = detect_decimal_separator(
            cell for row in layout.sample for cell in row.cells
        )
        self._body = (body.expandtabs() if self.delimiter == " " else body).encode()
        # Trailing delimiters can make a row wider than the header.
        self._width = max([len(self.names), *(row.width for row in layout.sample)])
        # Let pandas skip spaces only if the file seems to have them, because that is slower. If
        # padding is missed, a column with a padded NA only takes the slower path through text.
        self._is_padded = f"{self.delimiter} " in body[:10_000] or ('"' in body and ' "' in body)
        self._kept_rows: NDArray[np.bool_] | slice = slice(None)
        self._parse_all()
        self._drop_empty_rows()
        self._reject_totals()

    def line(self, row: int) -> int:
        return next(islice(self._rows(), row, None)).line

    def _parse_all(self) -> None:
        """Parse all columns. Those with a word in the first five rows are read as text."""
        from pandas.errors import ParserError

        count = len(self.names)
        first_cells = [(k, cell) for row in self._sample[:5] for k, cell in enumerate(row.cells)]
        words = {
            k: cell.lower() for k, cell in first_cells if not (is_number(cell) or is_missing(cell))
        }
        numeric = set(range(count)) - words.keys()
        # Letting pandas infer text is fastest, so force it only for words that it would convert.
        forced_text = {k for k, word in words.items() if word.lstrip("+-") in _CONVERTED_WORDS}
        try:
            columns = self._parse(None, numeric, forced_text)
        except ParserError:  # A row is wider than those in the sample.
            self._width = self._checked_width()
            columns = self._parse(None, numeric, forced_text)
        # A value beyond the last named column is an error. `_checked_width` raises it.
        if any(any(Cells.of(extra).map(str.strip).values) for extra in columns[count:]):
            self._checked_width()
        self._length = len(columns[0]) if columns else 0
        for k, column in enumerate(columns[:count]):
            if k not in numeric:
                self._cells[k] = Cells.of(column).map(str.strip)
            elif column.dtype.kind in "iuf" and not self._may_be_grouped(column.to_numpy()):
                self._keep_if_plain(k, column.to_numpy(np.float64))
        self.load_text(numeric - self._numbers.keys())

    def _may_be_grouped(self, values: NDArray[Any]) -> bool:
        """Return whether only the text can show if 1.234 is a fraction."""
        is_unknown = self._extended and not (self.decimal or self._usual_decimal)
        return is_unknown and values.dtype.kind == "f" and bool((values % 1 > 0).any())

    def _parse(
        self, columns: list[int] | None, numeric: Iterable[int], text: Iterable[int]
    ) -> list[Any]:
        """Return one Series for each of `columns`, or for all columns if it is None.

        In the `numeric` columns, spellings such as "n/a" become NaN. The `text` columns stay text.
        """
        import pandas

        if not self._sample:
            return [pandas.Series([], dtype=object) for _ in columns or self.names]
        # Prepend a dummy row, because pandas takes the number of columns from the first row. Also
        # replace a non-ASCII delimiter, because pandas splits only at single bytes.
        content = self.delimiter.join("0" * self._width).encode() + b"\n" + self._body
        separator = self.delimiter if self.delimiter.isascii() else "\x1f"
        if separator != self.delimiter:
            content = content.replace(self.delimiter.encode(), separator.encode())
        rounds_correctly = tuple(map(int, pandas.__version__.split(".")[:2])) >= (3, 1)
        precision: dict[str, Any] = {} if rounds_correctly else {"float_precision": "round_trip"}
        frame = pandas.read_csv(
            io.BytesIO(content),
            sep=r"\s+" if separator == " " else separator,
            header=None,
            usecols=columns,
            dtype=dict.fromkeys([*text, *range(len(self.names), self._width)], object),
            na_values=dict.fromkeys(numeric, _MISSING_SPELLINGS),
            keep_default_na=False,
            skipinitialspace=self._is_padded,
            decimal=self.decimal or self._usual_decimal or ".",
            low_memory=False,
            **precision,
        )
        return [column for _, column in frame.iloc[1:].iloc[self._kept_rows].items()]

    def _read_text(self, columns: list[int]) -> Iterator[Cells]:
        return (Cells.of(texts).map(str.strip) for texts in self._parse(columns, (), columns))

    def _rows(self) -> Iterator[Row]:
        return split_rows(self._body.decode(), self.delimiter, self.source, self._sample[0].line)

    def _checked_width(self) -> int:
        """Return the width of the widest row, or raise DataError with a line that is invalid."""
        widest, count = self._width, len(self.names)
        for line, cells, width in self._rows():
            if len(cells) > count:
                raise DataError(
                    f"{self.source}, line {line}: {len(cells)} values; expected {count}"
                )
            widest = max(widest, width)
        return widest

    def _empty_rows(self) -> NDArray[np.bool_]:
        """Return a mask of the rows that have only "" in text columns and NaN in the others."""
        empty = np.ones(len(self), bool)
        for k in range(len(self.names)):
            cells = self._cells.get(k)
            empty &= ~cells.where(bool)[cells.codes] if cells else np.isnan(self._numbers[k])
            if not empty.any():
                break
        return empty

    def _drop_empty_rows(self) -> None:
        if self._empty_rows().any():
            self.load_text(self._numbers)  # Only the text tells an empty cell from an NA.
            self._kept_rows = kept = ~self._empty_rows()
            self._length = int(kept.sum())
            self._numbers = {k: values[kept] for k, values in self._numbers.items()}
            for k, (values, codes) in self._cells.items():
                self._cells[k] = Cells.of(np.array(values, dtype=object)[codes[kept]])

    def _reject_totals(self) -> None:
        """Raise DataError if the last row is a spreadsheet's row of totals."""
        if len(self) > 2 and (cells := self._cells.get(0)):
            last = cells.codes[-1]
            word = cells.values[last]
            if re.fullmatch(r"(?i)(grand )?totals?:?|sum:?", word) and cells.counts()[last] == 1:
                raise self.error(len(self) - 1, f"remove the {word!r} row below the data")


def read_table(
    path: Path | str,
    what: str = "file",
    *,
    header: bool | None = None,
    delimiter: str | None = None,
    decimal: Decimal | None = None,
    comments: bool = False,
    extended: bool = False,
    encoding: str | None = None,
) -> Table:
    """Read a table, skipping empty rows and titles above it.

    Args:
        path: the file, in any compression that `read_text` accepts.
        what: how error messages refer to a file that cannot be read.
        header: whether the first row has column names. By default, it does if it has no numbers.
        delimiter: by default, detected among tab, semicolon, bar, comma, `::` and spaces.
        decimal: by default, detected from the numbers.
        comments: whether `#` starts a comment.
        extended: also recognize numbers as column names, repeated names, spaces mixed with tabs,
            and what 1,234 and 1.234 may mean with this delimiter. Error messages then suggest
            options of the `CSV` problem.
        encoding: see `read_text`.

    Raises:
        DataError: if the file cannot be read or a row is malformed.
    """
    text = read_text(path, what, encoding=encoding)
    if comments:
        text = without_comments(text)
    return parse_table(
        text, str(path), header=header, delimiter=delimiter, decimal=decimal, extended=extended
    )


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
    extended: bool = False,
) -> Table:
    """Parse text as `read_table` does; `source` names it in error messages."""
    layout, body = detect_layout(text, source, header, delimiter, extended)
    return _TextTable(source, layout, body, decimal, extended)


def _fill_with_other_separator(
    values: NDArray[np.float64], texts: Sequence[str], decimal: Decimal | None
) -> bool:
    """Convert the `texts` that are NaN in `values` only because they use the other separator.

    Return whether any were converted. None are if some text, such as 1,234, fits both separators.
    """
    failed = [k for k in np.flatnonzero(np.isnan(values)).tolist() if is_number(texts[k])]
    with_separator = (text for text in texts if "." in text or "," in text)
    if not failed or not all(detect_decimal_separator([text]) for text in with_separator):
        return False
    values[failed] = to_numbers([texts[k] for k in failed], "." if decimal == "," else ",")
    return True


def is_missing(text: str) -> bool:
    """Return whether text stands for a missing number."""
    return text.lower() in MISSING


def _normalize_name(name: str) -> str:
    return re.sub(r"[\s_-]+", "", name).casefold()
