"""Decide whether a column holds numbers, amounts, dates, times or categories, and read it.

The `CSV` problem calls `infer` for each column, and then the result's `read` for each table. The
checks run on the column's distinct values (`Cells.values`), which `k` indexes throughout.
`Cells.codes` holds the `k` of each row. *Amounts* are numbers such as $1,200 or 5 kg. Outside
`Cells`, a *code* is a label such as 12A.
"""

import re
import warnings
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from offbeat.problems.problem import DataError
from offbeat.textio.number_text import is_number, replace_typography
from offbeat.textio.tables import Cells, Table, is_missing

MAX_LABELS = 20
"""Up to this many distinct, repeated values are taken to be labels rather than measurements."""
IDENTIFIER_NAME = re.compile(r"(?i:index|(.*[ _.-])?id)|.*[a-z]I[dD]")
"""Matches column names that suggest identifiers, such as id, user_id and HouseId."""
_PREFIXED_ID = re.compile(r"[A-Z][A-Za-z]{0,3}[-_/]?\d{3,}")  # Such as C536379 or INV-001.
_CURRENCY = r"(?:[A-Z]{0,2}[$€£¥₹₩₽₺]|USD|EUR|GBP|CHF|JPY|CNY|INR|Rs\.?)"
# A capital letter or an ordinal suffix right after the digits makes a code, as in 12A and 3rd.
_UNIT = r"%|(?<= )[A-Z]|(?!(?:[A-JLN-Z]|st|nd|rd|th)$)°?[^\W\d_]{1,10}(?:/[a-z]+)?"
# The groups are an opening bracket, the sign, a currency, the number, and a currency or unit.
_AMOUNT = re.compile(
    rf"(\()?([-+]?)(?:({_CURRENCY}) ?)?([-+]?[\d.,](?:[\d.,' ]*\d)?)"
    rf" ?({_CURRENCY}|{_UNIT})?(?(1)\))"
)
# Matches Indian digit grouping, as in 12,34,567.
_INDIAN_GROUPING = re.compile(r"[-+]?\d\d?(,\d\d)+,\d{3}(\.\d+)?")
_MONTH = r"(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
# Matches 2024-01-31, 31/01/2024, 1/31/24, 31.01.24, 2024-01, Jan 31, 2024 and 31-Jan-24, each with
# an optional time and time zone.
_DATE = re.compile(
    rf"(?:\d{{4}}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d{{4}}|\d\d?[-/]\d\d?[-/]\d\d"
    rf"|\d\d\.\d\d\.\d\d|[12]\d{{3}}[-/](?:0[1-9]|1[0-2])"
    rf"|(?:\d\d?[ -])?{_MONTH}[ -](?:\d\d?,? )?\d{{4}}|\d\d?[ -]{_MONTH}[ -]\d\d)"
    r"(?:(?:T|,? +)\d\d?:\d\d[\d:.]* ?(?:[AaPp][Mm]|Z|UTC|[-+]\d\d:?(?:\d\d)?)?)?"
)
# Matches dates such as 01/02/2024. The groups are the first number, the separator and the second.
_YEAR_LAST = re.compile(r"(\d\d?)([-/.])(\d\d?)[-/.]\d")
# Matches dates such as 31-Jan-24. The groups are the text before the two-digit year, and the year.
_SHORT_YEAR = re.compile(r"^(\d\d?[-/. ]\w+[-/. ])(\d\d)(?![\d:])")
# The groups are the hours, minutes, seconds, and the A or P of AM or PM.
_TIME = re.compile(r"([01]?\d|2[0-4]):([0-5]\d)(?::([0-5]\d(?:\.\d+)?))?(?: ?([AaPp])[Mm])?")
# Matches 18.00.00 alone or after a date, and 18.00 only after a date.
_DOTTED_TIME = re.compile(r"(?:^|(?<=\d[ T]))\d\d?\.\d\d\.\d\d$|(?<=\d[ T])\d\d?\.\d\d$")
_DAYS_PER_YEAR = 365.2425
_REMEDY = "correct it, add it to problem.missing, or add the column to problem.categorical"


@dataclass(frozen=True)
class Numbers:
    """A column of numbers, and the base of the other types that are read as numeric inputs."""

    name: str
    kind: ClassVar[str] = "numbers"

    def read(self, table: Table) -> NDArray[np.float64]:
        """Return (rows, inputs), with NaN for missing values."""
        return table.numbers(self.name, missing=True)[:, None]

    def __str__(self) -> str:
        return self.name


@dataclass(frozen=True)
class Amounts(Numbers):
    """Numbers with one currency or unit, or in accounting notation."""

    unit: str
    kind: ClassVar[str] = "amounts"

    def read(self, table: Table) -> NDArray[np.float64]:
        def without_unit(text: str) -> str:
            amount = _split_amount(text)
            return amount[0] if amount and amount[1] in ("", self.unit) else text

        if table.is_plain(self.name):
            return super().read(table)
        cells = table.cells(self.name).map(without_unit)
        return table.convert(self.name, cells, missing=True)[:, None]

    def __str__(self) -> str:
        return f"{self.name} ({self.unit})" if self.unit else self.name


@dataclass(frozen=True)
class Dates(Numbers):
    """Dates, encoded as days since 1970 and the sine and cosine of the yearly and weekly phases.

    With `has_time`, the daily phase is encoded as well.
    """

    dayfirst: bool | None
    has_time: bool
    has_dotted_time: bool = False
    kind: ClassVar[str] = "dates"

    def read(self, table: Table) -> NDArray[np.float64]:
        cells = table.cells(self.name)
        texts = list(map(_with_colons, cells.values)) if self.has_dotted_time else cells.values
        days = _parse_days(texts, bool(self.dayfirst))
        for k in np.flatnonzero(np.isnan(days)).tolist():
            if not is_missing(cells.values[k]):
                raise _cell_error(table, self.name, k, "is not a valid date", _REMEDY)
        phases = [days / _DAYS_PER_YEAR % 1, days % 7 / 7]
        if self.has_time:
            phases.append(days % 1)
        waves = [f(2 * np.pi * phase).round(12) for phase in phases for f in (np.sin, np.cos)]
        return np.stack([days, *waves], 1)[cells.codes]

    def __str__(self) -> str:
        order = {None: "", True: " (day first)", False: " (month first)"}
        return self.name + order[self.dayfirst]


@dataclass(frozen=True)
class Times(Numbers):
    """Times of day, encoded as the fraction of the day and the sine and cosine of its phase."""

    kind: ClassVar[str] = "times"

    def read(self, table: Table) -> NDArray[np.float64]:
        cells = table.cells(self.name)
        days = np.full(len(cells.values), np.nan)
        for k, text in enumerate(cells.values):
            if match := _match_time(text):
                hours, minutes, seconds = (float(part or 0) for part in match.groups()[:3])
                if match[4]:
                    hours = hours % 12 + (12 if match[4] in "Pp" else 0)
                days[k] = (3600 * hours + 60 * minutes + seconds) / 86400
            elif not is_missing(text):
                raise _cell_error(table, self.name, k, "is not a valid time", _REMEDY)
        waves = [f(2 * np.pi * days).round(12) for f in (np.sin, np.cos)]
        return np.stack([days, *waves], 1)[cells.codes]


@dataclass(frozen=True)
class Categories:
    """A column of labels."""

    name: str
    kind: ClassVar[str] = "categories"

    def read(self, table: Table) -> Cells:
        """Return the cells, with "" for missing values and 1.0 written as 1."""
        return table.cells(self.name).map(lambda text: _normalize_category(text, table))

    def __str__(self) -> str:
        return self.name


Column = Numbers | Categories


def type_by_majority(table: Table, name: str) -> Column:
    """Return numbers if most cells are numeric, else categories, without further checks."""
    return Numbers(name) if table.is_numeric(name) else Categories(name)


def infer(table: Table, name: str, dayfirst: bool | None = None, times: bool = True) -> Column:
    """Return the type of a column.

    `times` enables times of day, and dates with a dotted time such as 18.00.00. Data version 2
    has neither, and version 1 uses `type_by_majority` instead; see `user_data`.

    Raises:
        DataError: if the type is ambiguous. The message gives an example and the option to set.
    """
    if table.is_plain(name):  # pandas has already parsed it as numbers.
        return Numbers(name)
    cells = table.cells(name)
    # Test the patterns on about 200 evenly spaced values.
    sample = [
        text for text in cells.values[:: 1 + len(cells.values) // 200] if not is_missing(text)
    ]
    if times and _are_times(sample, cells.values):
        return Times(name)
    if _mostly(sample, _DATE.fullmatch):
        return _infer_dates(table, name, dayfirst)
    if times and _mostly(sample, lambda text: _DATE.fullmatch(_with_colons(text))):
        return replace(_infer_dates(table, name, dayfirst), has_time=True, has_dotted_time=True)
    if not any(_split_amount(text) or is_number(text) for text in sample):
        return Categories(name)
    text_or_missing = np.flatnonzero(~cells.where(is_number)).tolist()
    non_numbers = [k for k in text_or_missing if not is_missing(cells.values[k])]
    if not non_numbers:
        return Numbers(name)
    if _mostly(sample, _split_amount) and (amounts := _infer_amounts(table, name)):
        return amounts
    if not table.is_numeric(name):
        return Categories(name)
    # Most cells are numbers, but some are not. Those are typos unless one of these cases applies.
    distinct = len(cells.values)
    # There are few values, such as 1, 2 and "3+", and each non-number occurs more than once.
    are_labels = distinct <= MAX_LABELS and cells.counts()[non_numbers].min() > 1
    # There are too many non-numbers for typos, and nearly all values look like codes.
    are_codes = len(non_numbers) > max(3, distinct / 50) and _mostly(sample, _is_code, 0.95)
    # Identifiers may have only a few codes, such as the invoice C536379 among 536365 and others.
    is_id = IDENTIFIER_NAME.fullmatch(name) or all(
        _PREFIXED_ID.fullmatch(cells.values[k]) for k in non_numbers
    )
    if are_labels or are_codes or (is_id and all(map(_is_code, sample))):
        return Categories(name)
    reason = "is not a number like most of the others"
    raise _cell_error(table, name, non_numbers[0], reason, _REMEDY)


def _mostly(texts: list[str], test: Any, fraction: float = 0.5) -> bool:
    return sum(map(bool, map(test, texts))) > fraction * len(texts)


def _with_colons(text: str) -> str:
    return _DOTTED_TIME.sub(lambda match: match[0].replace(".", ":"), text)


def _match_time(text: str) -> re.Match[str] | None:
    return _TIME.fullmatch(_with_colons(text))


def _are_times(sample: list[str], values: list[str]) -> bool:
    """Return whether a column holds times of day, given a sample and all of its values."""

    def cannot_be_a_date(text: str) -> bool:
        if not (match := _match_time(text)):
            return False
        low, high = sorted(map(int, match.groups()[:2]))
        return not (1 <= low <= 12 and high <= 31)

    # 10.11.12 may be a date or a time. Choose times if over a tenth of the values cannot be dates.
    if _mostly(sample, _DATE.fullmatch):
        return _mostly(sample, _match_time, 0.9) and _mostly(sample, cannot_be_a_date, 0.1)
    return _mostly(sample, _match_time) and all(
        _match_time(text) or is_missing(text) for text in values
    )


def _is_code(text: str) -> bool:
    """Return whether text could be a code: digits only, or neither a number nor a bound (<5)."""
    return text.isdecimal() or not (is_number(text) or text[0] in "<>~≤≥")


def _normalize_category(text: str, table: Table) -> str:
    if text.endswith((".0", ",0")) and text[:-2].removeprefix("-").isdecimal():
        return text[:-2]
    return "" if text.lower() in table.missing_labels else text


def _cell_error(table: Table, name: str, k: int, reason: str, remedy: str) -> DataError:
    """Return an error that quotes the k-th distinct value, and the first line that has it."""
    cells = table.cells(name)
    message = f"{cells.values[k][:40]!r} in {table.describe(name)} {reason}; {remedy}"
    return table.error(cells.first_row(k), message)


def _split_amount(text: str) -> tuple[str, str] | None:
    """Split an amount such as "5 kg" into ("5", "kg"). Brackets, as in ($5), mean negative."""
    if (match := _AMOUNT.fullmatch(replace_typography(text))) is None:
        return None
    bracket, sign, before, number, after = match.groups("")
    number = ("-" if bracket else sign) + number
    if _INDIAN_GROUPING.fullmatch(number):
        number = number.replace(",", "")
    return (number, before + after) if is_number(number) else None


def _infer_amounts(table: Table, name: str) -> Amounts | None:
    """Return the column as `Amounts`, or None unless it has amounts other than plain numbers."""
    cells = table.cells(name)
    # Map each unit to the first `k` that has it. "" means no unit, and None is not an amount.
    by_unit: dict[str | None, int] = {}
    formatted = invalid = 0  # Amounts that are not plain numbers, and values that are not amounts.
    for k, text in enumerate(cells.values):
        if not is_missing(text):
            amount = _split_amount(text)
            by_unit.setdefault(amount and amount[1], k)
            invalid += amount is None
            formatted += amount is not None and not is_number(text)
    units = [unit for unit in by_unit if unit]
    is_money = bool(units) and all(re.match(f"%|{_CURRENCY}", unit) for unit in units)
    has_many_values = len(cells.values) > MAX_LABELS
    mostly_formatted = 2 * formatted > len(cells.values) - invalid
    lacks_some_units = "" in by_unit and bool(units) and not is_money
    # The suffixes are not units if there are many kinds, or if few values have one, except money.
    if not formatted or len(units) > 4 or (units and not (is_money or mostly_formatted)):
        return None
    # Several words in capitals, as in 2012PASS and 2013FAIL, are codes. Units such as GB are short.
    if len(units) > 1 and all(unit.isupper() and len(unit) > 3 for unit in units):
        return None
    # Inconsistent values are errors in money or among many values. Otherwise they are categories.
    if len(units) > 1 and (is_money or has_many_values):
        remedy = "convert them to one unit, or add the column to problem.categorical"
        other = cells.values[by_unit[units[0]]]
        raise _cell_error(
            table, name, by_unit[units[1]], f"has another unit than {other!r}", remedy
        )
    if invalid and mostly_formatted and (is_money or has_many_values):
        raise _cell_error(
            table, name, by_unit[None], "is not an amount like most of the others", _REMEDY
        )
    if lacks_some_units and has_many_values:
        raise _cell_error(table, name, by_unit[""], f"lacks the unit {units[0]!r}", _REMEDY)
    if invalid or len(units) > 1 or lacks_some_units:
        return None
    return Amounts(name, "".join(units))


def _infer_dates(table: Table, name: str, dayfirst: bool | None) -> Dates:
    """Return the column as `Dates`, detecting `dayfirst` if it is needed and not given."""
    values = table.cells(name).values
    matches = {k: match for k, match in enumerate(map(_YEAR_LAST.match, values)) if match}
    if not matches:
        dayfirst = None
    elif dayfirst is None:
        # A number above 12 must be the day, which settles the order. Dots only suggest day first.
        for match in matches.values():
            first, separator, second = int(match[1]), match[2], int(match[3])
            if max(first, second) > 12:
                dayfirst = second <= 12
                break
            if separator == ".":
                dayfirst = True
        if dayfirst is None:
            # Prefer to quote a date whose meaning depends on the order, unlike 01/01/2024.
            k = next((k for k, m in matches.items() if int(m[1]) != int(m[3])), min(matches))
            remedy = "set problem.dayfirst to true or false"
            raise _cell_error(table, name, k, "may start with the day or the month", remedy)
    return Dates(name, dayfirst, any(":" in text for text in values))


def _parse_days(texts: list[str], dayfirst: bool) -> NDArray[np.float64]:
    """Return the days since 1970, in UTC if there is a time zone. Invalid dates give NaN."""
    import pandas
    from pandas.tseries.api import guess_datetime_format

    def full_year(match: re.Match[str]) -> str:
        return f"{match[1]}{19 if int(match[2]) >= 69 else 20}{match[2]}"  # As in POSIX.

    def parse(rows: NDArray[np.bool_], form: str) -> None:
        dates: Any = pandas.to_datetime(
            list(compress(texts, rows)), format=form, dayfirst=dayfirst, errors="coerce", utc=True
        )
        epoch = pandas.Timestamp(0, unit="s", tz="UTC")
        days[rows] = (dates - epoch) / pandas.Timedelta(days=1)

    days = np.full(len(texts), np.nan)
    valid = np.fromiter(map(bool, map(_DATE.fullmatch, texts)), bool, len(texts))
    year_first = np.fromiter((text[:4].isdecimal() for text in texts), bool, len(texts))
    # Try the fastest formats first. Each later pass fills in the dates that are still NaN.
    parse(valid & year_first, "ISO8601")
    if not (valid & np.isnan(days)).any():
        return days
    texts = [_SHORT_YEAR.sub(full_year, text) for text in texts]
    for k, match in enumerate(map(_YEAR_LAST.match, texts)):
        if match and int(match[3 if dayfirst else 1]) > 12:  # pandas would swap day and month.
            valid[k] = False
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        rest = valid & ~year_first
        if guessed_format := guess_datetime_format(next(compress(texts, rest), ""), dayfirst):
            parse(rest, guessed_format)
        parse(rest & np.isnan(days), "mixed")  # Much slower than one format.
        dayfirst = False  # `parse` reads this. A leading year is always followed by the month.
        parse(valid & year_first & np.isnan(days), "mixed")
    return days
