"""The colors of Matplotlib figures, which the user may choose."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.colors import is_color_like, to_hex

from .look import by_series
from .model import Chart, position_text
from .palette import Style, style_of
from .style import preferred

Colors = Mapping[str, Any] | Sequence[Any]
"""Matplotlib colors for series or categories: a mapping from their names, or a list in order."""
_LUMINANCE = (0.3, 0.59, 0.11, 0)
"""The weights of red, green, blue and alpha."""


def resolve_colors(chart: Chart, colors: Any, original: Chart) -> dict[str, str]:
    """Return `colors` by the names in a chart, or raise ValueError if they do not fit it.

    The part of a name before its first comma stands for all names that start so. A key may also be
    a name in `original`, the chart without the user's labels.
    """
    if chart.is_map:
        raise ValueError(
            'this figure has a color scale; remove colors, or set rcParams["image.cmap"]'
        )
    names = _colored_names(chart)
    prefixes = {name: name.partition(", ")[0] for name in names}
    if is_color_like(colors) or isinstance(colors, str) or not isinstance(colors, Collection):
        colors = [colors]
    if isinstance(colors, Mapping):
        renamed = dict(zip(_colored_names(original), names, strict=False))
        colors = {key if key in names else renamed.get(key, key): colors[key] for key in colors}
    elif len(colors) == 1:
        colors = dict.fromkeys(names, *colors)
    elif len(colors) == len({*prefixes.values()}):
        colors = dict(zip(dict.fromkeys(prefixes.values()), colors, strict=True))
    if isinstance(colors, Mapping):
        shared = {name: colors[start] for name, start in prefixes.items() if start in colors}
        colors = shared | {key: colors[key] for key in colors if key not in prefixes.values()}
    by_name = by_series(names, colors, "colors")
    for color in by_name.values():
        if not is_color_like(color):
            raise ValueError(f'colors has {color!r:.200}; pass colors such as "red" or "#0072B2"')
    return {name: to_hex(color, keep_alpha=True) for name, color in by_name.items()}


def _colored_names(chart: Chart) -> list[str]:
    """Return the names of the series, or the categories of the only series if it has no name."""
    has_bars = chart.names == [""] and chart.has_categories
    return list(map(position_text, chart.panels[0].positions if has_bars else chart.names))


def series_style(index: int, color: str | None) -> Style:
    """Return the `index`-th style in this color, or else in that of the user's color cycle."""
    cycle = preferred("axes.prop_cycle", None)
    if color is None and cycle and (cycled := cycle.by_key().get("color")):
        color = to_hex(cycled[index % len(cycled)], keep_alpha=True)
    return style_of(index)._replace(color=color) if color else style_of(index)


def text_color_on(value: float) -> str:
    """Return the color of text on a heat map's cell, whose value is scaled to between 0 and 1."""
    cell, middle = mpl.colormaps[mpl.rcParams["image.cmap"]](value), mpl.colormaps["viridis"](0.5)
    return "white" if np.dot(cell, _LUMINANCE) < np.dot(middle, _LUMINANCE) else "black"
