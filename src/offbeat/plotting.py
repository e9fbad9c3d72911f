"""`offbeat.plot`: a Matplotlib figure of any result."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import matplotlib as mpl
from matplotlib import pyplot
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .charts.drawing import draw, draw_on
from .charts.look import Labels, Look, Scale, relabel_exhibits
from .charts.model import Chart
from .report.plots import timeline_figure
from .report.ready_made import exhibits_of
from .report.runs.curves import chart_of
from .report.runs.ranking import Ranking, rankings
from .report.runs.sources import Sources
from .report.runs.tuning import reject_other_axes, tuning_chart
from .report.sweep import shortened_names

if TYPE_CHECKING:
    from .report.ready_made import Measured


def plot(
    results: Sources | Measured,
    metrics: str | Sequence[str] | None = None,
    *,
    kind: Literal["heatmap", "timeline", "tuning"] | None = None,
    x: str | None = None,
    y: str | None = None,
    xscale: Scale | None = None,
    yscale: Scale | None = None,
    xlabel: str | None = None,
    ylabel: str | None = None,
    labels: Labels | None = None,
    size: tuple[float, float] | None = None,
    target: float | str | None = None,
    ax: Axes | None = None,
) -> Figure:
    """Plot results for a paper. Runs that differ only in their seed become a mean with a band.

    Args:
        results: a run, comparison, sweep, study or analysis, or its directory; several runs, in a
            list or by name; single analyses by name; or the result of `effect` or
            `count_collisions`.
        metrics: one panel for each. Defaults to the main metric. A name such as "final-loss" plots
            the final values, as does a column of a comparison's table, such as "seconds_to_target".
            A study or an analysis takes the name of one of its figures.
        kind: "heatmap" draws a sweep over its first two numeric settings, with a panel for each
            value of any others. "timeline" draws when each node computes, waits and sends, for the
            first seed of each series. It takes only `labels` and `size`. "tuning" draws the score
            of a comparison's trials against the learning rate, and marks the selected one.
        x: the horizontal axis of runs: "seconds", "samples", "epoch", "steps", "bytes" or another
            metric. Defaults to seconds, or to epochs if simulated times ignore the batch size.
            A sweep shows its final values, and `x` may name a swept setting. With any other `x`
            or a `target`, it shows its curves. For a comparison, a varied setting gives the final
            values against that setting.
        y: a swept setting for the vertical axis, which makes the figure a heat map.
        xscale: "linear" or "log". By default, it is linear unless run lengths differ tenfold.
        yscale: "linear" or "log". By default, it is linear unless a loss-like metric spans a
            factor of 50. It is linear if a value is zero or negative, except for a curve of
            `suboptimality` that gets there by rounding.
        xlabel: the label of the horizontal axis.
        ylabel: the label of the vertical axis.
        labels: new names for the series, in order or by their current names.
        size: the width and height in inches. Defaults to one column of a paper, or to two columns
            if there are several panels.
        target: a target to mark, such as 0.9 or "loss=0.3". Defaults to a comparison's own.
        ax: existing axes to draw all the metrics on. They keep their size and fonts.

    Raises:
        ValueError: if the results cannot be read or an argument does not fit them.
    """
    if ax is not None and not hasattr(ax, "plot"):
        raise ValueError(f"ax is of type {type(ax).__name__}; pass one Axes, such as axes[0]")
    if kind not in (None, "heatmap", "timeline", "tuning"):
        raise ValueError(
            f"kind is {kind!r:.200}; choose heatmap, timeline or tuning, or leave it out"
        )
    look = Look(xscale=xscale, yscale=yscale, xlabel=xlabel, ylabel=ylabel, size=size)
    names = metrics.split("+") if isinstance(metrics, str) else metrics
    if kind == "timeline":
        unused = (metrics, x, y, xscale, yscale, xlabel, ylabel, target, ax)
        if any(argument is not None for argument in unused):
            raise ValueError("a timeline takes only labels and size; remove the other arguments")
        return _shown_once(_timelines(results, labels, size))
    chart = look.apply(_chart(results, names, kind, x, y, target, labels, overlay=ax is not None))
    if ax is not None:
        if len(chart.panels) > 1:
            raise ValueError(f"this figure has {len(chart.panels)} panels; call plot without ax")
        draw_on(ax, chart)
        root: Any = ax.figure.figure  # `ax.figure` may be a subfigure.
        return root
    return _shown_once(draw(chart, pyplot.figure(dpi=150)))


def _timelines(results: Any, labels: Labels | None, size: tuple[float, float] | None) -> Figure:
    groups = (item for each in rankings(results, labels=labels) for item in each.groups.items())
    first_runs = {name: runs[0] for name, runs in groups}
    figure = timeline_figure(first_runs, partial(pyplot.figure, dpi=150))
    if size is not None:
        figure.set_size_inches(size)
    return figure


def _shown_once(figure: Figure) -> Figure:
    if "inline" in mpl.get_backend():
        # A notebook would show it twice: as the result, and as an open figure.
        pyplot.close(figure)
    return figure


def _chart(
    results: Any,
    metrics: Sequence[str] | None,
    kind: Literal["heatmap", "tuning"] | None,
    x: str | None,
    y: str | None,
    target: float | str | None,
    labels: Labels | None,
    *,
    overlay: bool,
) -> Chart:
    """Return the chart to draw: a ready-made one if the results have any, or else run curves."""
    if kind == "tuning":
        reject_other_axes(metrics=metrics, x=x, y=y, target=target)
        return tuning_chart(_only_ranking(results, None, labels), overlay=overlay)
    figure_names = ["+".join(metrics)] if metrics else None
    exhibits = exhibits_of(results, figure_names, kind, {"x": x, "target": target}, y)
    if exhibits is None:
        ranking = _only_ranking(results, target, labels)
        names = metrics or [ranking.target.metric]
        # "lr" is also a column of the table, which has the learning rate before the schedule.
        tracks_rate = any(
            "lr" in run.description.config.get("track", ()) for run in ranking.table.runs
        )
        as_curves = "lr" in names and (x is not None or tracks_rate)
        return chart_of(ranking, names, x, overlay=overlay, as_curves=as_curves)
    if not exhibits.charts:
        raise ValueError("these results have no figures")
    return next(iter(relabel_exhibits(exhibits, labels, shortened_names(results)).charts.values()))


def _only_ranking(results: Any, target: float | str | None, labels: Labels | None) -> Ranking:
    ranking, *others = rankings(results, target, labels=labels)
    if others:
        raise ValueError("these runs have different problems or splits; plot them separately")
    return ranking
