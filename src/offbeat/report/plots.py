"""The PNG plots that a run or a comparison saves: training curves and worker timelines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from ..charts.drawing import add_title, draw
from ..charts.fitting import wrap
from ..charts.images import PAGE_WIDTH, save_figure
from ..charts.palette import VERMILION
from ..charts.style import paper_style, preferred, set_tick_sizes, text_scale
from ..compare import Comparison
from ..results.reading.rankings import Ranking, rankings
from ..runs.curves import recorded_columns
from ..runs.run import Run
from ..util.labels import file_name
from .runs.curves import chart_of, final_exhibits

COMPUTING, WAITING, TRANSFERRING = "#56A0D3", "#E4E4E4", VERMILION
MAX_TIMELINE_NODES = 32
TIMELINE_GRADIENTS = 36
"""The length of a timeline, in multiples of the median gradient time."""


def plot_run(run: Run, directory: Path | str) -> list[Path]:
    """Write a run's accuracy.png (or loss.png) and timeline.png."""
    name = run.description.method
    return [plot_metric({name: [run]}, directory), plot_timelines({name: run}, directory)]


def plot_comparison(comparison: Comparison, directory: Path | str) -> list[Path]:
    """Write METRIC.png, timeline.png and, if a numeric setting was varied, final-METRIC.png."""
    first_runs = {label: seed_runs[0] for label, seed_runs in comparison.runs.items()}
    ranking = rankings(comparison)[0]
    paths = [
        _save_metric(ranking, directory, comparison.measure),
        plot_timelines(first_runs, directory),
    ]
    for name, chart in final_exhibits(ranking, [comparison.measure]).charts.items():
        paths.append(save_figure(draw(chart), Path(directory, f"{file_name(name)}.png")))
    return paths


def plot_metric(runs: Mapping[str, Sequence[Run]], directory: Path | str) -> Path:
    """Write METRIC.png: the accuracy, or else the loss, against time."""
    rows = [row for seed_runs in runs.values() for run in seed_runs for row in run.metrics]
    target = next((name for name in ("accuracy", "loss") if name in recorded_columns(rows)), None)
    ranking = rankings(runs, target)[0]
    return _save_metric(ranking, directory, ranking.target.metric)


def _save_metric(ranking: Ranking, directory: Path | str, metric: str) -> Path:
    chart = chart_of(ranking, [metric])
    return save_figure(draw(chart), Path(directory, f"{file_name(metric)}.png"))


def plot_timelines(runs: Mapping[str, Run], directory: Path | str) -> Path:
    """Write timeline.png: node activity in a window of each run, with one row per node."""
    return save_figure(timeline_figure(runs), Path(directory, "timeline.png"))


def timeline_figure(
    runs: Mapping[str, Run],
    figure: Figure | None = None,
    title: str = "",
    size: tuple[float, float] | None = None,
    *,
    legend: bool = True,
) -> Figure:
    """Return a figure with the timeline of each run. A given `figure` follows `rcParams`."""
    columns = min(2 if len(runs) <= 6 else 3, len(runs))
    rows = math.ceil(len(runs) / columns)
    node_rows = max(min(_node_count(run), MAX_TIMELINE_NODES) for run in runs.values())
    height = rows * (0.55 + 0.09 * max(node_rows, 8)) + 0.45
    with paper_style(follows_user=figure is not None) as scale:
        size = size or preferred("figure.figsize", (scale * PAGE_WIDTH, scale * height))
        figure = figure or Figure()
        figure.set(size_inches=size, layout_engine="constrained")
        if title:
            add_title(figure, title, figure.get_figwidth())
        title_chars = math.ceil(90 // columns * scale / text_scale("axes.titlesize"))
        panels = figure.subplots(rows, columns, squeeze=False)
        span = max(_window_length(run) for run in runs.values())
        for axes, (label, run) in zip(panels.flat, runs.items(), strict=False):
            draw_timeline(axes, run, span)
            axes.set_facecolor(figure.get_facecolor())  # A gray one would hide the waits.
            axes.set_title(wrap(label, title_chars))
            axes.set_xlabel(f"{'simulated' if run.mode == 'simulated' else 'wall-clock'} time (ms)")
        for axes in panels.flat[len(runs) :]:
            axes.set_axis_off()
        if legend:
            handles = [
                Patch(color=COMPUTING, label="computing a gradient"),
                Patch(color=WAITING, label="waiting"),
                Line2D([], [], color=TRANSFERRING, lw=2.5, label="sending"),
            ]
            figure.legend(handles=handles, loc="outside lower center", ncols=3)
        return figure


def draw_timeline(axes: Axes, run: Run, span: float) -> None:
    """Draw `span` seconds of a run, with a row for each worker and then for each server."""
    node_rows = min(_node_count(run), MAX_TIMELINE_NODES)
    trace, start = run.trace, _window_start(run)
    tables = (trace.waits, WAITING), (trace.work, COMPUTING), (trace.gradients, COMPUTING)
    for table, colour in tables:
        for rank in range(node_rows):
            bars = _bars(table, "node", rank, start, span)
            # White edges separate consecutive gradients.
            axes.broken_barh(bars, (rank - 0.42, 0.84), facecolor=colour, edgecolor="w", lw=0.3)
    for rank in range(node_rows):
        # The edge keeps short transfers visible.
        axes.broken_barh(
            _bars(trace.messages, "source", rank, start, span),
            (rank + 0.06, 0.36),
            facecolor=TRANSFERRING,
            edgecolor=TRANSFERRING,
            lw=0.4,
        )
    axes.set_xlim(start * 1e3, (start + span) * 1e3)
    axes.set_ylim(node_rows - 0.4, -0.6)
    workers = run.description.workers
    label_every = 1 if workers <= 8 else 5
    names = {rank: str(rank) for rank in range(0, min(workers, node_rows), label_every)}
    if node_rows > workers and label_every > 1:  # Leave room for the first server's label.
        names = {rank: name for rank, name in names.items() if rank < workers - 1}
    one_server = run.description.servers == 1
    names |= {
        k: "server" if one_server else f"server {k - workers}" for k in range(workers, node_rows)
    }
    axes.set_yticks(list(names), list(names.values()))
    axes.set_ylabel("worker")
    set_tick_sizes(axes)
    axes.tick_params(length=0, axis="y")
    axes.spines["left"].set_visible(False)


def _bars(
    table: np.ndarray[Any, Any], column: str, rank: int, start: float, span: float
) -> list[tuple[float, float]]:
    """Return the intervals whose `column` is `rank`, as (start, length) in milliseconds.

    They are clipped to the window that `start` and `span` give in seconds.
    """
    rows = table[table[column] == rank]
    starts = np.maximum(rows["start_ns"] / 1e6, start * 1e3)
    ends = np.minimum(rows["end_ns"] / 1e6, (start + span) * 1e3)
    is_visible = ends >= starts
    return list(zip(starts[is_visible].tolist(), (ends - starts)[is_visible].tolist(), strict=True))


def _window_start(run: Run) -> float:
    """Return the time in seconds at which a run's timeline begins.

    Real runs are shown from their middle, when all processes have warmed up.
    """
    return 0.0 if run.mode == "simulated" else run.traced / 2


def _window_length(run: Run) -> float:
    """Return the length of a run's timeline in seconds."""
    table = run.trace.gradients
    if not len(table):
        return max(run.traced, 1e-6)
    median = float(np.median(table["end_ns"] - table["start_ns"])) / 1e9
    return max(min(TIMELINE_GRADIENTS * median, run.traced), 1e-6)


def _node_count(run: Run) -> int:
    return run.description.workers + run.description.servers
