"""`offbeat.plot`: a Matplotlib figure of any result."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import matplotlib as mpl
from matplotlib import pyplot
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .charts.drawing import draw, draw_on
from .charts.look import Labels, Look, Scale, relabel_exhibits
from .charts.model import Chart, Exhibits
from .report.publication import NOT_A_SWEEP, reject_run_options, saved_exhibits, select_figures
from .report.runs.curves import FINAL_PREFIX, chart_of, final_chart
from .report.runs.ranking import rankings
from .report.runs.sources import Sources
from .sweep import Rows

if TYPE_CHECKING:
    from .analysis import Analysis
    from .hogwild import ModelCollisions
    from .studies import StudyResult


def plot(
    results: Sources | Rows | StudyResult | Analysis | ModelCollisions,
    metrics: str | Sequence[str] | None = None,
    *,
    kind: Literal["heatmap"] | None = None,
    x: str | None = None,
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
        results: a run, comparison, sweep or study, or its directory; or several runs, in a list
            or by name; or the result of `analyze` or `hogwild.count_collisions`.
        metrics: one panel for each. Defaults to the main metric. If runs vary a numeric setting,
            a name such as "final-loss" plots the final value against it. A study or an analysis
            takes the name of one of its figures.
        kind: "heatmap" draws a sweep over its first two numeric settings, with a panel for each
            value of any others.
        x: the horizontal axis of runs: "seconds", "samples", "epoch", "steps", "bytes" or another
            metric. Defaults to seconds, or to epochs if simulated times ignore the batch size.
        xscale: "linear" or "log". By default, it is linear unless run lengths differ tenfold.
        yscale: "linear" or "log". By default, it is linear unless a loss-like metric spans a
            factor of 50.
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
    look = Look(xscale=xscale, yscale=yscale, xlabel=xlabel, ylabel=ylabel, size=size)
    names = metrics.split("+") if isinstance(metrics, str) else metrics
    chart = look.apply(_chart(results, names, kind, x, target, labels, overlay=ax is not None))
    if ax is not None:
        if len(chart.panels) > 1:
            raise ValueError(f"this figure has {len(chart.panels)} panels; call plot without ax")
        draw_on(ax, chart)
        root: Any = ax.figure.figure  # `ax.figure` may be a subfigure.
        return root
    figure = draw(chart, pyplot.figure(dpi=150))
    if "inline" in mpl.get_backend():
        # A notebook would show it twice: as the result, and as an open figure.
        pyplot.close(figure)
    return figure


def _chart(
    results: Any,
    metrics: Sequence[str] | None,
    kind: Literal["heatmap"] | None,
    x: str | None,
    target: float | str | None,
    labels: Labels | None,
    *,
    overlay: bool,
) -> Chart:
    """Return the chart to draw: a ready-made one if the results have any, or else run curves."""
    figure_names = ["+".join(metrics)] if metrics else None
    exhibits = _exhibits(results, figure_names, kind, {"x": x, "target": target})
    if exhibits is None:
        ranking, *others = rankings(results, target, labels=labels)
        if others:
            raise ValueError("these runs have different problems or splits; plot them separately")
        if metrics and all(name.startswith(FINAL_PREFIX) for name in metrics):
            return final_chart(ranking, [name.removeprefix(FINAL_PREFIX) for name in metrics])
        return chart_of(ranking, metrics or [ranking.target.metric], x, overlay=overlay)
    if not exhibits.charts:
        raise ValueError("these results have no figures")
    return next(iter(relabel_exhibits(exhibits, labels).charts.values()))


def _exhibits(
    results: Any,
    metrics: Sequence[str] | None,
    kind: Literal["heatmap"] | None,
    run_options: dict[str, object],
) -> Exhibits | None:
    """Return the ready-made charts and tables of a sweep, study or analysis, or None for runs.

    `run_options` are the arguments that apply only to runs. Setting one for other results raises.
    """
    if isinstance(results, Path | str):
        return saved_exhibits([Path(results)], metrics, kind, **run_options)
    if isinstance(results, Rows):
        reject_run_options(run_options)
        return results.exhibits(metrics, kind)
    if kind is not None:
        raise ValueError(NOT_A_SWEEP)
    # Avoid the slow import of `offbeat.studies`. If it is not loaded, no `StudyResult` exists.
    if (studies := sys.modules.get("offbeat.studies")) and isinstance(results, studies.StudyResult):
        from .studies.report.panels import study_charts

        reject_run_options(run_options)
        return select_figures(Exhibits(study_charts(results.data), {}), metrics)
    analysis = sys.modules.get("offbeat.analysis")
    if analysis and isinstance(results, analysis.Analysis):
        from .report.analysis.figures import analysis_exhibits
        from .report.analysis.results import Results

        reject_run_options(run_options)
        settings = analysis.Settings(p=results.ball.p) if results.ball else analysis.Settings()
        return select_figures(analysis_exhibits(Results(settings, {"model": results})), metrics)
    hogwild = sys.modules.get("offbeat.hogwild")
    if hogwild and isinstance(results, hogwild.ModelCollisions):
        from .report.hogwild.models import collision_exhibits

        reject_run_options(run_options)
        return select_figures(collision_exhibits(results), metrics)
    return None
