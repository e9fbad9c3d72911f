"""Draw a study's figures with Matplotlib."""

from __future__ import annotations

import io
import math
import textwrap
from collections.abc import Iterable
from typing import Any

import numpy as np
from matplotlib import figure as mpl
from matplotlib import ticker
from matplotlib.axes import Axes
from PIL import Image

from ...experiments.labels import label
from ..formatting import number
from ..grid import axis_of
from ..schema import Figure, Study
from .panels import Mark, Panel

COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#333333", "#8c6d31")
MARKERS = "os^Dv<>PX"
LINES = ("-", "--", "-.", ":")


def draw(study: Study, figure: Figure, panels: list[Panel]) -> bytes:
    """Return a figure as a PNG image."""
    part = study.part_of(figure.of)

    def title(name: str) -> str:
        measure = study.measure(part, axis_of(study.parts[part], name) or name)
        text = f"{measure.label} ({measure.unit})" if measure.unit else measure.label
        return "" if text == "arm" else textwrap.fill(text, 38)

    columns = 2 if len(panels) == 4 else min(3, len(panels))
    if len(panels) == 8:
        columns = 4 if figure.published else 2
    rows = math.ceil(len(panels) / columns)
    size = (max(6.4, 4.2 * columns), 3.2 * rows + 0.7)
    canvas = mpl.Figure(figsize=size, dpi=110, layout="constrained")
    names = list(dict.fromkeys(name for panel in panels for name in panel.series))
    legend: dict[str, Any] = {}
    first: dict[tuple[str, bool], Axes] = {}
    for index, panel in enumerate(panels, 1):
        axes = canvas.add_subplot(rows, columns, index)
        axes.set_title(textwrap.fill(panel.title, 46), fontsize=10)
        axes.set_xlabel(title(figure.x))
        if figure.kind == "heatmap":
            axes.set_ylabel(title(figure.y[0]))
            image = _heatmap(axes, panel, figure.limits or _range(panels))
            if index == len(panels):
                canvas.colorbar(image, ax=canvas.axes, label=title(panel.measure), aspect=30)
            continue
        axes.set_ylabel(title(panel.measure))
        _chart(axes, figure, panel, names, axis_of(study.parts[part], figure.x) is not None)
        if (shared := first.setdefault((panel.measure, panel.published), axes)) is not axes:
            axes.sharey(shared)
            axes.autoscale(axis="y")
        if figure.limits:
            axes.set_ylim(*figure.limits)
        handles, labels = axes.get_legend_handles_labels()
        legend |= dict(zip(labels, handles, strict=True))
    if legend:
        fitting = max(1, int(size[0] * 12 / (max(map(len, legend)) + 8)))
        canvas.legend(
            legend.values(), legend, loc="outside lower center", ncols=fitting, frameon=False
        )
    full, small = io.BytesIO(), io.BytesIO()
    canvas.savefig(full, format="png")
    Image.open(full).convert("RGB").quantize(method=Image.Quantize.FASTOCTREE).save(small, "png")
    return small.getvalue()


def _mean(mark: Mark) -> float:
    """NaN unless every seed has a value: averaging the rest would hide the failures."""
    return float(mark.values.mean()) if np.isfinite(mark.values).all() else math.nan


def _deviation(mark: Mark) -> float:
    return 0 if len(mark.values) < 2 or math.isnan(_mean(mark)) else float(mark.values.std(ddof=1))


def _range(panels: list[Panel]) -> tuple[float, float]:
    means = [_mean(mark) for panel in panels for marks in panel.series.values() for mark in marks]
    finite = [mean for mean in means if not math.isnan(mean)]
    return min(finite, default=0), max(finite, default=1)


def _ordered(values: Iterable[Any]) -> list[Any]:
    unique = list(dict.fromkeys(values))
    return unique if any(isinstance(value, str) for value in unique) else sorted(unique)


def _categories(axes: Axes, values: list[Any]) -> None:
    labels = [label(value) for value in values]
    wrapped = [
        textwrap.fill(text, 44 // len(labels) + 1, break_long_words=False) for text in labels
    ]
    if max(len(line) for text in wrapped for line in text.split("\n")) * len(labels) > 44:
        axes.set_xticks(range(len(labels)), labels, fontsize=9, rotation=35, ha="right")
    else:
        axes.set_xticks(range(len(labels)), wrapped, fontsize=9)


def _chart(axes: Axes, figure: Figure, panel: Panel, names: list[Any], on_grid: bool) -> None:
    positions = _ordered(mark.x for marks in panel.series.values() for mark in marks)
    categorical = figure.kind == "bar" or any(isinstance(x, str) for x in positions)
    failed = 0
    for slot, (name, marks) in enumerate(panel.series.items()):
        index = names.index(name)
        color = COLORS[index % len(COLORS)]
        if not categorical and figure.kind != "curve":
            marks = sorted(marks, key=lambda mark: mark.x)
        x = np.array([positions.index(m.x) if categorical else m.x for m in marks], dtype=float)
        y, error = (np.array(list(map(f, marks))) for f in (_mean, _deviation))
        style: dict[str, Any] = {"color": color, "label": name}
        line = "" if figure.kind == "scatter" else LINES[index % len(LINES)]
        if figure.kind == "curve":
            axes.plot(x, y, linestyle=line, **style)
            axes.fill_between(x, y - error, y + error, color=color, alpha=0.15, linewidth=0)
            continue
        if figure.kind == "bar":
            width = 0.8 / len(panel.series)
            x += (slot + 0.5) * width - 0.4
            axes.bar(x, np.nan_to_num(y), width, yerr=error, **style)
        else:
            axes.errorbar(x, y, error, fmt=MARKERS[index % len(MARKERS)] + line, ms=5, **style)
        if len(missing := x[np.isnan(y)]):
            top = np.full(len(missing), 1.03 + 0.04 * failed)
            above = axes.get_xaxis_transform()
            axes.plot(missing, top, "x", color=color, transform=above, clip_on=False)
            failed += 1
            axes.set_title(axes.get_title(), fontsize=10, pad=6 + 9 * failed)
            axes.plot([], [], "x", color="gray", label="a seed diverged or missed the target")
    if {"y", panel.measure} & set(figure.log) and _range([panel])[1] > 0 < axes.dataLim.y1:
        axes.set_yscale("log")
        if axes.dataLim.y1 > 10 * axes.dataLim.minposy:
            axes.yaxis.set_major_formatter("{x:g}")
    if categorical:
        _categories(axes, positions)
    else:
        if "x" in figure.log and (positive := [x for x in positions if 0 < x < math.inf]):
            if len(positive) == len(positions):
                axes.set_xscale("log")
            else:
                axes.set_xscale("symlog", linthresh=min(positive), linscale=0.3)
        if on_grid and len(positions) <= 10:
            axes.set_xticks(positions, [label(x) for x in positions])
            axes.xaxis.set_minor_locator(ticker.NullLocator())
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_axisbelow(True)
    axes.grid(axis="y", alpha=0.3)


def _heatmap(axes: Axes, panel: Panel, limits: tuple[float, float]) -> Any:
    rows = _ordered(panel.series)
    columns = _ordered(mark.x for marks in panel.series.values() for mark in marks)
    values = np.full((len(rows), len(columns)), math.nan)
    dense = len(columns) > 7
    for name, marks in panel.series.items():
        for mark in marks:
            row, column = rows.index(name), columns.index(mark.x)
            mean = values[row, column] = _mean(mark)
            text = mark.note if math.isnan(mean) else number(mean, digits=2 if dense else 3)
            color = "white" if mean < sum(limits) / 2 else "black"
            axes.text(column, row, text, ha="center", va="center", color=color, fontsize=8)
    _categories(axes, columns)
    axes.set_yticks(range(len(rows)), [label(row) for row in rows], fontsize=9)
    axes.set_facecolor("#dddddd")
    return axes.imshow(values, vmin=limits[0], vmax=limits[1], origin="lower", aspect="auto")
