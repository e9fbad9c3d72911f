"""The self-contained HTML report of `offbeat hogwild`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import plotly.graph_objects as go

from ...hogwild import Outcome
from ..html.document import embed, line_style, write_document
from . import published
from .figures import Chart, Map, charts, maps
from .plots import LEAST, MOST, draw_chart, draw_maps
from .table import about, by_problem, columns, notes, rows


def write_pages(outcomes: Sequence[Outcome], directory: Path | str, command: str) -> list[Path]:
    """Write report.html and one PNG per figure to an existing directory."""
    directory = Path(directory)
    every = rows(outcomes)
    written = [write_page(outcomes, directory / "report.html", command)]
    written += [draw_chart(chart, directory) for chart in charts(every)]
    if shown := maps(every):
        written.append(draw_maps(shown, directory))
    return written


def write_page(outcomes: Sequence[Outcome], path: Path | str, command: str | None = None) -> Path:
    """Write a self-contained HTML report that works offline.

    Args:
        outcomes: one or more results.
        path: output file, written atomically.
        command: the command that reproduces the results.

    Raises:
        OSError: the file cannot be written.
    """
    path = Path(path)
    every = rows(outcomes)
    groups = list[dict[str, Any]]()
    for problem, group in by_problem(outcomes).items():
        titles, lines = columns(group)
        groups.append(
            {
                "problem": problem,
                "about": about(group[0].outcome),
                "titles": titles,
                "lines": lines,
                "notes": notes(group),
            }
        )
    return write_document(
        "offbeat.report.hogwild",
        path,
        groups=groups,
        charts=[(chart, embed(_chart(chart))) for chart in charts(every)],
        maps=[(shown.title, embed(_map(shown))) for shown in maps(every)],
        published=published,
        command=command,
    )


def _chart(chart: Chart) -> go.Figure:
    figure = go.Figure()
    for k, line in enumerate(chart.lines):
        figure.add_scatter(
            x=line.x,
            y=line.y,
            name=line.name,
            mode="lines+markers",
            line=line_style(k),
            marker={"size": 5},
        )
    positive = all(y > 0 for line in chart.lines for y in line.y)
    figure.update_xaxes(title=chart.x, type="log" if chart.log_x else "linear")
    figure.update_yaxes(title=chart.y, type="log" if chart.log_y and positive else "linear")
    rows_below = len(chart.lines)
    figure.update_layout(
        height=360 + 20 * rows_below,
        legend={"orientation": "h", "y": -0.2, "yanchor": "top", "x": 0},
    )
    return figure


def _map(shown: Map) -> go.Figure:
    with np.errstate(divide="ignore"):
        logs = np.log10(np.maximum(shown.rates, LEAST))
    ticks = np.arange(np.log10(LEAST), np.log10(MOST) + 1)
    figure = go.Figure(
        go.Heatmap(
            z=logs,
            customdata=100 * shown.rates,
            zmin=ticks[0],
            zmax=ticks[-1],
            colorscale="Magma_r",
            hovertemplate="%{customdata:.3f} % collided<extra></extra>",
            colorbar={
                "tickvals": ticks,
                "ticktext": [f"{100 * 10**tick:g} %" for tick in ticks],
                "thickness": 12,
            },
        )
    )
    figure.update_xaxes(visible=False, constrain="domain")
    figure.update_yaxes(visible=False, scaleanchor="x", autorange="reversed", constrain="domain")
    figure.update_layout(height=380)
    return figure
