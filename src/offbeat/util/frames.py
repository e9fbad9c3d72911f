"""Convert the settings in a result's data frame from text to numbers."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .notices import say_once

if TYPE_CHECKING:
    from pandas import DataFrame

_TEXT_NOTICE = (
    "to_dataframe() returns the values of settings as text, so they do not equal or sort like "
    "numbers; pass numeric=True for numbers, or numeric=False to keep the text"
)


def with_numbers(frame: DataFrame, settings: Iterable[str], numeric: bool | None) -> DataFrame:
    """If `numeric`, convert the columns of `settings` that hold only numbers and blanks.

    If it is None, say once that there are such columns.
    """
    from pandas import to_numeric

    numbers: dict[str, Any] = {}
    for name in set(settings) & set(frame.columns):
        with suppress(ValueError):
            numbers[name] = to_numeric(frame[name])
    if numbers and numeric is None:
        say_once(_TEXT_NOTICE)
    return frame.assign(**numbers) if numeric else frame
