"""The line styles of every figure and page.

The first eight colors suit color-blind readers. Dashes and markers tell series apart in greyscale.
"""

from __future__ import annotations

from typing import NamedTuple

_FIRST = ("#0072B2", "#E69F00", "#AA4499", "#009E73", "#D55E00", "#56B4E9", "#8B5E3C", "#777777")
VERMILION, GREY = _FIRST[4], _FIRST[7]
COLORS = (*_FIRST, "#6655CC", "#999933", "#EE8899", "#44CCBB")
_DASHES = ((), (4, 1.5), (1, 1.2), (5, 1.2, 1, 1.2))
_MARKERS = "os^Dv<>PX*h"


class Style(NamedTuple):
    """A color, a dash pattern in units of the line width, and a Matplotlib marker."""

    color: str
    dashes: tuple[float, ...]
    marker: str


def style_of(index: int) -> Style:
    """Return the style of a figure's `index`-th series. The first 48 differ in color or dashes."""
    cycle, color = divmod(index, len(COLORS))
    dashes = _DASHES[(index + cycle) % len(_DASHES)]
    return Style(COLORS[color], dashes, _MARKERS[index % len(_MARKERS)])
