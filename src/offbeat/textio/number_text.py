"""Parse numbers with either decimal separator and grouped digits, such as 1.234,5 or 1'234.5.

The table readers use this for cells that pandas does not recognize as numbers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Decimal = Literal[".", ","]

MISSING = frozenset({"", "?", "-", "na", "n/a", "#n/a", "<na>", "nan", "null", "none"})
"""Spellings of a missing number, in lower case."""
_NUMBER = {
    ".": re.compile(r"[-+]?(([1-9]\d{0,2}([, ']\d{3})+|\d+)(\.\d*)?|\.\d+)([eE][-+]?\d+)?"),
    ",": re.compile(r"[-+]?(([1-9]\d{0,2}([. ']\d{3})+|\d+)(,\d*)?|,\d+)([eE][-+]?\d+)?"),
}
"""For each decimal separator, the pattern of a number whose digits may be grouped in threes."""
_TYPOGRAPHY = str.maketrans("\u2212\u00a0\u202f\u2019", "-  '")
_TO_PYTHON = {".": str.maketrans("", "", ", '"), ",": str.maketrans(",", ".", ". '")}
"""For each decimal separator, a table that deletes group separators and leaves a decimal point."""
_EITHER = re.compile("|".join(pattern.pattern for pattern in _NUMBER.values()))


def replace_typography(text: str) -> str:
    """Replace typographic minus signs, spaces and apostrophes."""
    return text if text.isascii() else text.translate(_TYPOGRAPHY)


def is_number(text: str) -> bool:
    """Return whether text is a number with either decimal separator."""
    return _EITHER.fullmatch(replace_typography(text)) is not None


def detect_decimal_separator(texts: Iterable[str]) -> Decimal | None:
    """Return the decimal separator of the first number that is valid with only one of them."""
    for text in texts:
        if "." in text or "," in text:
            point, comma = _NUMBER["."].fullmatch(text), _NUMBER[","].fullmatch(text)
            if bool(point) != bool(comma):
                return "." if point else ","
    return None


def to_numbers(texts: Sequence[str], decimal: Decimal) -> NDArray[np.float64]:
    """Convert `replace_typography` texts to numbers, with NaN for any that is not a number."""
    match = _NUMBER[decimal].fullmatch
    joined = "\n".join(text if match(text) else "nan" for text in texts)
    return np.array(joined.translate(_TO_PYTHON[decimal]).split(), dtype=np.float64)
