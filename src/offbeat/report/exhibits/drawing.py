"""Draw a `Chart` with Matplotlib."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ...experiments.labels import label
from ..palette import COLORS
from .images import literal
from .model import Chart, Panel

MARKERS = "os^Dv<>PX"
LINES = ("-", "--", "-.", ":")
MISSING = "a seed diverged or missed the target"


def draw(chart: Chart) -> Figure:
    """Return a figure with one pair of axes per panel and a common legend."""
    panels = chart.panels
    columns = 2 if len(panels) == 4 else min(3, len(panels))
    if len(panels) == 8:
        columns = 4 if panels[0].group != panels[-1].group else 2
    rows = math.ceil(len(panels) / columns)
    size = (max(6.4, 4.2 * columns), 3.2 * rows + 0.7)
    figure = Figure(figsize=size, layout="constrained")
    legend: dict[str, Any] = {}
    first: dict[tuple[str, str], Axes] = {}
    for index, panel in enumerate(panels, 1):
        axes = figure.add_subplot(rows, columns, index)
        axes.set_title(_wrapped(panel.title, 46), fontsize=10)
        axes.set(xlabel=_wrapped(chart.x, 38), ylabel=_wrapped(panel.y, 38))
        if chart.kind in ("heatmap", "contour"):
            image = _map(axes, chart, panel)
            if index == len(panels):
                figure.colorbar(image, ax=figure.axes, label=_wrapped(chart.value, 38), aspect=30)
            continue
        legend |= _plot(axes, chart, panel)
        _scale(axes, chart, panel)
        if (shared := first.setdefault((panel.y, panel.group), axes)) is not axes:
            axes.sharey(shared)
            axes.autoscale(axis="y")
        if chart.limits:
            axes.set_ylim(*chart.limits)
    if names := sorted(filter(None, legend), key=lambda name: name == MISSING):
        figure.legend(
            [legend[name] for name in names],
            # Matplotlib omits labels that start with an underscore.
            [" " * name.startswith("_") + _wrapped(name, 70) for name in names],
            loc="outside lower center",
            ncols=max(1, int(size[0] * 12 / (max(map(len, names)) + 8))),
            frameon=False,
        )
    return figure


def _wrapped(text: str, width: int) -> str:
    return literal(textwrap.fill(text, width))


def _range(panels: Iterable[Panel]) -> tuple[float, float]:
    means = [mark.mean for panel in panels for series in panel.series for mark in series.marks]
    finite = [mean for mean in means if not math.isnan(mean)]
    return min(finite, default=0), max(finite, default=1)


def _ordered(values: Iterable[Any]) -> list[Any]:
    unique = list(dict.fromkeys(values))
    return unique if any(isinstance(value, str) for value in unique) else sorted(unique)


def _positions(panel: Panel) -> list[Any]:
    return _ordered(mark.x for series in panel.series for mark in series.marks)


def _is_categorical(chart: Chart, panel: Panel) -> bool:
    return chart.kind == "bar" or any(isinstance(x, str) for x in _positions(panel))


def _categories(axes: Axes, values: list[Any]) -> None:
    labels = [label(value) for value in values]
    width = 44 // max(1, len(labels)) + 1
    wrapped = [textwrap.fill(text, width, break_long_words=False) for text in labels]
    longest = max((len(line) for text in wrapped for line in text.split("\n")), default=0)
    slanted: dict[str, Any] = {"rotation": 35, "ha": "right"} if longest * len(labels) > 44 else {}
    texts = list(map(literal, labels if slanted else wrapped))
    axes.set_xticks(range(len(labels)), texts, fontsize=9, **slanted)


def _plot(axes: Axes, chart: Chart, panel: Panel) -> dict[str, Any]:
    """Draw a panel's series, and return their legend handles."""
    names = list(dict.fromkeys(series.name for each in chart.panels for series in each.series))
    positions, categorical = _positions(panel), _is_categorical(chart, panel)
    low, high = _range(each for each in chart.panels if each.y == panel.y)
    # Bars must start at zero, which would hide the differences between close values.
    bars = chart.kind == "bar" and not low > high / 2 > 0
    handles: dict[str, Any] = {}
    failed = 0
    for slot, series in enumerate(panel.series):
        index, name, marks = names.index(series.name), label(series.name), series.marks
        color = COLORS[index % len(COLORS)]
        if not categorical and chart.kind != "curve":
            marks = sorted(marks, key=lambda mark: float(mark.x))
        x = np.array([positions.index(m.x) if categorical else m.x for m in marks], dtype=float)
        y, error = np.array([m.mean for m in marks]), np.array([m.deviation for m in marks])
        line = "" if chart.kind in ("scatter", "bar") else LINES[index % len(LINES)]
        if chart.kind == "curve":
            (handles[name],) = axes.plot(x, y, linestyle=line, color=color)
            axes.fill_between(x, y - error, y + error, color=color, alpha=0.15, linewidth=0)
            continue
        width = (0.8 if bars else 0.5) / len(panel.series)
        if chart.kind == "bar":
            x += (slot - (len(panel.series) - 1) / 2) * width
            axes.set_xlim(-0.5, len(positions) - 0.5)
        if bars:
            handles[name] = axes.bar(x, np.nan_to_num(y), width, yerr=error, color=color)
        else:
            style, spread = MARKERS[index % len(MARKERS)] + line, error if error.any() else None
            handles[name] = axes.errorbar(x, y, spread, fmt=style, ms=5, color=color)
        if len(missing := x[np.isnan(y)]):
            top = np.full(len(missing), 1.03 + 0.04 * failed)
            above = axes.get_xaxis_transform()
            axes.plot(missing, top, "x", color=color, transform=above, clip_on=False)
            failed += 1
            axes.set_title(axes.get_title(), fontsize=10, pad=6 + 9 * failed)
            (handles[MISSING],) = axes.plot([], [], "x", color="gray")
    for height in chart.references:
        axes.axhline(height, color="#333333", linestyle="--", linewidth=1)
    return handles


def _scale(axes: Axes, chart: Chart, panel: Panel) -> None:
    positions = _positions(panel)
    if panel.log and _range([panel])[1] > 0 < axes.dataLim.y1:
        axes.set_yscale("log")
        if axes.dataLim.y1 > 10 * axes.dataLim.minposy:
            axes.yaxis.set_major_formatter("{x:g}")
    if _is_categorical(chart, panel):
        _categories(axes, positions)
    else:
        if chart.log and (positive := [x for x in positions if 0 < x < math.inf]):
            if len(positive) == len(positions):
                axes.set_xscale("log")
            else:
                # A tick inside the linear part would overlap the one at zero.
                decade = 10.0 ** math.floor(math.log10(min(positive)))
                linear = min(positive) if chart.discrete else decade
                axes.set_xscale("symlog", linthresh=linear, linscale=0.3)
        if chart.discrete and len(positions) <= 10:
            axes.set_xticks(positions, [label(x) for x in positions])
            axes.xaxis.set_minor_locator(ticker.NullLocator())
    alike = (each for each in chart.panels if each.y == panel.y)
    if all(math.isnan(m.mean) for each in alike for series in each.series for m in series.marks):
        axes.set_yticks([])
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_axisbelow(True)
    axes.grid(axis="y", alpha=0.3)


def _map(axes: Axes, chart: Chart, panel: Panel) -> Any:
    """Draw a heat map or a contour plot, and return the owner of its color scale."""
    low, high = chart.limits or _range(chart.panels)
    rows, columns = _ordered(series.name for series in panel.series), _positions(panel)
    cells = {
        (rows.index(series.name), columns.index(mark.x)): mark
        for series in panel.series
        for mark in series.marks
    }
    values = np.full((len(rows), len(columns)), math.nan)
    for cell, mark in cells.items():
        values[cell] = mark.mean
    if chart.kind == "contour":
        levels = ticker.MaxNLocator(20).tick_values(low, high)
        return axes.contourf(columns, rows, values, levels=levels)
    digits = 2 if len(columns) > 7 else 3
    for (row, column), mark in cells.items():
        mean = mark.mean
        text = f"{mean:,.0f}" if 10**digits - 0.5 <= abs(mean) < 1e6 else f"{mean:#.{digits}g}"
        text = literal(mark.note) if math.isnan(mean) else text.rstrip(".")
        color = "white" if mean < (low + high) / 2 else "black"
        axes.text(column, row, text, ha="center", va="center", color=color, fontsize=8)
    _categories(axes, columns)
    axes.set_yticks(range(len(rows)), [literal(label(row)) for row in rows], fontsize=9)
    axes.set_facecolor("#dddddd")
    edges = [np.arange(count + 1) - 0.5 for count in (len(columns), len(rows))]
    return axes.pcolormesh(*edges, values, vmin=low, vmax=high)
