"""Format the numbers of a table's column, and choose the scale of a setting's axis."""

from __future__ import annotations

import math
from collections.abc import Sequence

from .model import EMPTY_CELL


def is_wide(values: Sequence[float]) -> bool:
    """Return whether the values of a setting need a logarithmic axis."""
    return len(values) > 2 and min(values) > 0 and max(values) >= 8 * min(values)


def percentage(fraction: float) -> str:
    """Format a share with two decimals, without rounding a positive one to zero."""
    if math.isnan(fraction):
        return EMPTY_CELL
    return "<0.01%" if 0 < fraction < 5e-5 else f"{fraction:.2%}"


def with_one_precision(cells: Sequence[str | float]) -> list[str]:
    """Format the numbers of a column alike, with three significant digits for the smallest."""
    sizes = [abs(cell) for cell in cells if not isinstance(cell, str) and 0 < abs(cell) < math.inf]
    decimals = max(0, 2 - math.floor(math.log10(min(sizes, default=1))))
    form = f".{decimals}f" if decimals <= 6 and max(sizes, default=0) < 1e6 else ".2e"
    return [cell if isinstance(cell, str) else format(cell, form) for cell in cells]
