"""Data for the report's training curves, and the node names and faults that other plots share.

A `Ranking` holds the runs of one problem. `progress_view` supplies the template's variables, and
`progress_data` the JSON that assets/progress.js plots.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from ...charts.interactive import plotly_figure
from ...charts.model import Mark, Series
from ...core.trace import FAULT_KINDS
from ...results.reading.rankings import Ranking
from ...runs.curves import (
    PROGRESS_COLUMNS,
    curve_chart,
    diagnostic_metrics,
    metric_label,
    recorded_columns,
)
from ...runs.run import Run

DIAGNOSTICS = (
    "train_accuracy",
    "consensus",
    "parameter_norm",
    "distance_from_start",
    "distance_to_optimum",
)
"""The metrics that are hidden until selected."""


def progress_view(ranking: Ranking) -> dict[str, Any]:
    """Return the axes and metrics that these runs can be plotted with, the main metric first."""
    rows = [row for run in ranking.table.runs for row in run.metrics]
    main = ranking.target.metric
    names = recorded_columns(rows)
    # Hide the consensus distance if it is only rounding error, as with identical parameters.
    if not any(row.consensus > 1e-5 for row in rows):
        names = [name for name in names if name != "consensus"]
    hidden = {*DIAGNOSTICS, *diagnostic_metrics(ranking.table.split)}
    metrics = sorted(
        (n for n in names if n not in PROGRESS_COLUMNS), key=lambda n: (n != main, n in hidden)
    )
    titles = {name: metric_label(name, ranking.table.split) for name in metrics}
    return {
        "axes": {
            name: "time" if name == "seconds" else metric_label(name, ranking.table.split)
            for name in (ranking.table.axis, *PROGRESS_COLUMNS)  # The first is the default.
            if name in names and name != "steps"
        },
        "curves": [
            {
                "name": name,
                "title": title[0].upper() + title[1:],
                "shown": name == main or name not in hidden,
            }
            for name, title in titles.items()
        ],
    }


def progress_data(ranking: Ranking) -> dict[str, Any]:
    """Return a Plotly figure for each metric and axis. Traces refer to `arrays` by index."""
    view, goal, groups = progress_view(ranking), ranking.table.goal, ranking.groups
    targets = {goal.metric: goal.value} if goal and ranking.table.has_target else {}
    arrays: dict[tuple[Any, ...], int] = {}
    figures: dict[str, dict[str, Any]] = {}
    for name in (curve["name"] for curve in view["curves"]):
        for x in view["axes"]:
            chart = curve_chart(groups, [name], x, targets=targets)
            (panel,) = chart.panels
            # Each line shows the faults of its first seed.
            series = [_with_faults(line, groups[str(line.name)][0], x) for line in panel.series]
            figure = plotly_figure(replace(chart, panels=[replace(panel, series=series)]))
            # Replace coordinates by indices into `arrays`, so that equal ones are stored once.
            for trace in figure["data"]:
                trace |= {key: arrays.setdefault(tuple(trace[key]), len(arrays)) for key in "xy"}
            figures.setdefault(name, {})[x] = figure
    return {"figures": figures, "arrays": list(arrays)}


def _with_faults(series: Series, run: Run, x: str) -> Series:
    """Mark a run's faults on its series."""
    if not (faults := fault_list(run)) or not series.marks:
        return series
    seconds, xs = ([row.get(name) for row in run.metrics] for name in ("seconds", x))
    # Convert each fault's time to the unit of the x-axis, and find the curve's height there.
    at = np.interp([fault["at"] for fault in faults], seconds, xs)
    heights = np.interp(at, [float(m.x) for m in series.marks], [m.mean for m in series.marks])
    marks = [Mark(x, [y], f["text"]) for x, y, f in zip(at, heights, faults, strict=True)]
    return replace(series, events=[*series.events, *marks])


def fault_list(run: Run) -> list[dict[str, Any]]:
    """Return the node, time in seconds, kind and description of each fault, in time order."""
    table = run.trace.faults
    listed: list[dict[str, Any]] = []
    for node, at_ns, kind, factor in table[np.argsort(table["at_ns"], kind="stable")].tolist():
        word = FAULT_KINDS[kind]
        where = node_names(run)[node]
        if word == "slow":
            word = f"{factor:g} times slower" if factor != 1 else "back to normal speed"
        listed.append(
            {
                "node": node,
                "at": at_ns / 1e9,
                "kind": FAULT_KINDS[kind],
                "text": f"{where}: {word} at {at_ns / 1e9:.3f} s",
            }
        )
    return listed


def node_names(run: Run) -> list[str]:
    """Return the display names of the workers, such as "worker 0", followed by the servers."""
    workers, servers = run.description.workers, run.description.servers
    names = [f"worker {k}" for k in range(workers)]
    if servers == 1:
        return [*names, "server"]
    return [*names, *(f"server {k}" for k in range(servers))]
