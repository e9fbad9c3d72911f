"""Convert a `Chart` of one panel to the JSON of a Plotly figure."""

from __future__ import annotations

import math
from collections.abc import Iterable
from html import escape
from typing import Any

import numpy as np

from .model import Chart, Panel, Position, Series, axis_label
from .palette import style_of

TEXT_COLOR, GRID_COLOR = "#808891", "rgba(128, 136, 145, 0.25)"
"""Colors of text and grid lines that are readable on both light and dark pages."""

Spec = dict[str, Any]


def plotly_figure(chart: Chart) -> Spec:
    """Return the `data` and `layout` of lines, curves or a contour plot.

    The `meta` of each trace is the index of its series, by which the report highlights it.
    """
    (panel,) = chart.panels
    x_axis = _axis(chart.x, log=chart.has_log_x(panel), values=panel.positions)
    means = [mark.mean for series in panel.series for mark in series.marks]
    y_axis = _axis(panel.y, log=panel.has_log_y, values=panel.limits or means)
    if chart.is_categorical(panel):
        x_axis |= {"type": "category"}
    elif chart.discrete:
        x_axis |= {"tickvals": panel.positions, "tickformat": ".3~g"}
    if panel.percent:
        y_axis |= {"tickformat": "~%", "hoverformat": ".2%"}
    if limits := panel.limits:
        y_axis["range"] = list(map(math.log10, limits)) if panel.has_log_y else limits
    if chart.is_map:
        data = [_contour_trace(chart, panel)]
    else:
        data = [trace for series in panel.series for trace in _traces(chart, panel, series)]
    legend_entries = 0 if chart.is_map else sum(bool(series.marks) for series in panel.series)
    layout = {
        "xaxis": x_axis,
        "yaxis": y_axis,
        "shapes": [_reference_line(*item) for item in panel.references.items()],
        "height": 340 + 19 * legend_entries,
        "showlegend": legend_entries > 0,
        # The legend is at the bottom, because Plotly's toolbar is at the top.
        "legend": {"orientation": "h", "x": 0, "y": 0, "yref": "container", "maxheight": 0.6},
        "modebar": {"bgcolor": "rgba(0,0,0,0)", "color": TEXT_COLOR, "activecolor": TEXT_COLOR},
        "hoverlabel": {"namelength": -1},
        "paper_bgcolor": "rgba(0,0,0,0)",
        "plot_bgcolor": "rgba(0,0,0,0)",
        "font": {"color": TEXT_COLOR, "size": 12},
        "margin": {"l": 58, "r": 14, "t": 28, "b": 44},
    }
    return {"data": data, "layout": layout}


def _json_values(values: Iterable[Position]) -> list[str | float | None]:
    """Escape HTML in text, and replace NaN and infinity, which JSON lacks, with None."""
    return [
        escape(v, quote=False) if isinstance(v, str) else float(v) if math.isfinite(v) else None
        for v in values
    ]


def _axis(title: str, *, log: bool, values: Iterable[Position]) -> Spec:
    axis: Spec = {"gridcolor": GRID_COLOR, "zeroline": False, "automargin": True}
    axis["title"] = {"text": escape(axis_label(title, log=log), quote=False)}
    if not log:
        return axis
    positive = [float(value) for value in values if 0 < float(value) < math.inf] or [1]
    decades = math.log10(max(positive)) - math.log10(min(positive))
    # The tick step is in decades. "D2" is Plotly's code for ticks at 1, 2 and 5.
    step = math.ceil(decades / 8) if decades > 2 else "D2" if decades > 0.7 else None
    return axis | {"type": "log", "dtick": step, "tickformat": ".3~g"}


def _reference_line(name: str, y: float) -> Spec:
    line = {"color": TEXT_COLOR, "width": 1, "dash": "dash"}
    label = {"text": escape(name), "textposition": "start", "yanchor": "bottom"}
    ends = {"xref": "paper", "x0": 0, "x1": 1, "y0": y, "y1": y}
    return {"type": "line", "line": line, "label": label, **ends}


def _traces(chart: Chart, panel: Panel, series: Series) -> list[Spec]:
    """Return the Plotly traces of a series: its error band, line and event markers."""
    if not (marks := chart.marks_of(panel, series)):
        return []
    index = chart.names.index(series.name)
    style = style_of(index)
    common = {"name": escape(series.label, quote=False), "meta": index, "legendgroup": str(index)}
    x = _json_values(mark.x for mark in marks)
    y, low, high = np.array([[mark.mean, *panel.band(mark)] for mark in marks]).T
    traces: list[Spec] = []
    if (low < high).any():
        # The band is the fill between two invisible lines.
        edge = common | {"x": x, "mode": "lines", "line": {"width": 0}}
        edge |= {"showlegend": False, "hoverinfo": "skip"}
        fill = {"fill": "tonexty", "fillcolor": f"{style.color}2E"}  # 2E is 18% opacity.
        traces += [edge | {"y": _json_values(low)}, edge | fill | {"y": _json_values(high)}]
    dash = ",".join(f"{2 * length:g}px" for length in style.dashes) or "solid"
    mode = "lines" if chart.kind == "curve" and len(marks) > 3 else "lines+markers"
    line = {"color": style.color, "dash": dash, "width": 2}
    traces.append(common | {"x": x, "y": _json_values(y), "mode": mode, "line": line})
    if events := series.events:
        places = {"x": _json_values(e.x for e in events), "y": _json_values(e.mean for e in events)}
        marker = {"symbol": "x", "size": 10, "color": style.color}
        text = {"text": _json_values(e.note for e in events), "hovertemplate": "%{text}"}
        look = {"mode": "markers", "marker": marker, "showlegend": False, "cliponaxis": False}
        traces.append(common | places | text | look)
    return traces


def _contour_trace(chart: Chart, panel: Panel) -> Spec:
    low, high = chart.limits or (0, 1)
    bar: Spec = {"title": {"text": escape(chart.value), "side": "right"}, "thickness": 12}
    rows, columns, cells = panel.grid()
    z = [_json_values(cells[r, c].mean for c in range(len(columns))) for r in range(len(rows))]
    look = {"type": "contour", "colorscale": "Viridis", "ncontours": 20, "zmin": low, "zmax": high}
    return look | {"x": _json_values(columns), "y": _json_values(rows), "z": z, "colorbar": bar}
