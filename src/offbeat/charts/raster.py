"""Draw a chart of the kind "raster": an image with one pixel per value.

Each series is a band of rows, labeled with its name. Each of its marks is a column, whose values
are those rows from top to bottom. The marks must be at consecutive integers, and all panels
must have the same bands.
"""

from __future__ import annotations

from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import ListedColormap

from .images import escape_label
from .model import Chart, Panel
from .palette import GREY

ZERO_COLOR = "#7FB8DE"


def draw_raster(axes: Axes, chart: Chart, panel: Panel, high: float) -> Any:
    """Draw NaN in white, 0 in blue and values up to `high` in reds. Return the last image."""
    reds = mpl.colormaps["YlOrRd"](np.linspace(0.25, 0.95, 64))
    colors = ListedColormap(reds).with_extremes(under=ZERO_COLOR, bad="white")
    bands = [np.array([mark.values for mark in series.marks]).T for series in panel.series]
    # Stretch the thin bands, so that their labels fit.
    heights = np.maximum([len(band) for band in bands], sum(map(len, bands)) / len(bands) / 2)
    edges = np.cumsum([0, *heights])
    left, right = panel.positions[0] - 0.5, panel.positions[-1] + 0.5
    image = None
    for band, top, bottom in zip(bands, edges, edges[1:], strict=False):
        place: Any = {"extent": (left, right, bottom, top), "aspect": "auto"}
        image = axes.imshow(band, colors, vmin=1e-9, vmax=high, interpolation="nearest", **place)
        axes.axhline(int(top), color=GREY, linewidth=0.4)
    axes.set_ylim(edges[-1], 0)
    axes.set_yticks(edges[1:] - heights / 2, [escape_label(s.label) for s in panel.series])
    if chart.panels.index(panel) % 2:  # Long labels leave no room for two columns of them.
        axes.tick_params(labelleft=False)
    return image
