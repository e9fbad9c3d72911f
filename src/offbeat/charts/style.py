"""The style of Matplotlib figures, which the user's `rcParams` override in `offbeat.plot`."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import matplotlib as mpl
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.font_manager import FontProperties

from .images import FONT_SIZE, STYLE

_TICK_SIZE = FONT_SIZE - 1


def preferred(key: Any, ours: Any) -> Any:
    """Return an entry of `rcParams` if it differs from Matplotlib's default, or else `ours`."""
    return ours if mpl.rcParams[key] == mpl.rcParamsDefault[key] else mpl.rcParams[key]


@contextmanager
def paper_style(*, follows_user: bool) -> Generator[float]:
    """Apply `STYLE`, and yield the factor by which `font.size` enlarges text and figures."""
    with style.context({} if follows_user else "default"):
        scale = preferred("font.size", FONT_SIZE) / FONT_SIZE
        sizes = {key: scale * STYLE[key] for key in ("axes.titlesize", "legend.fontsize")}
        mpl.rcParams.update({key: preferred(key, ours) for key, ours in (STYLE | sizes).items()})
        above_panels = 1.2 * _points(mpl.rcParams["axes.titlesize"])
        mpl.rcParams["figure.titlesize"] = preferred("figure.titlesize", above_panels)
        yield scale


def text_scale(key: Any) -> float:
    """Within `paper_style`, return the factor by which an entry such as "axes.titlesize" grew."""
    return _points(mpl.rcParams[key]) / STYLE.get(key, FONT_SIZE)


def tick_scale(axis: str) -> float:
    """Like `text_scale`, for the tick labels of the axis "x" or "y"."""
    ours = _TICK_SIZE * text_scale("font.size")
    return _points(preferred(f"{axis}tick.labelsize", ours)) / _TICK_SIZE


def set_tick_sizes(axes: Axes) -> None:
    """Set the size of tick labels on the axes, since they are created after `paper_style` ends."""
    for axis in ("x", "y"):
        axes.tick_params(axis, which="both", labelsize=_TICK_SIZE * tick_scale(axis))


def _points(size: float | str) -> float:
    return FontProperties(size=size).get_size_in_points()
