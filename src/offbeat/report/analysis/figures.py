"""The charts of `offbeat analyze`, which measures the loss landscape around trained models.

`sections` lists them for the HTML page, and `analysis_exhibits` collects them for export. Runs that
differ only in their seed form a group, which is drawn as one series.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from ...analysis.ball import MAX_SPREAD, MAX_TOP_RATIO
from ...analysis.runs import TITLES
from ...charts.model import Chart, Exhibits, Mark, Panel, Position, Series
from ...results.sweeps.display import Display
from ...results.sweeps.row import Row
from ...runs.outcome import summarize_labels
from ..runs.curves import grid_rows, without_settings
from .results import Results

Figures = Iterator[Chart]
"""The charts of a section. A chart has no panels if its measure was not computed."""


def analysis_exhibits(results: Results) -> Exhibits:
    """Return the summary table and the charts of the page, for export."""
    charts: dict[str, Chart] = {}
    caption = _caption(results, f"the whole {results._evaluated_on}")
    caption = f"{caption} {results._batch_note}".strip()
    for key, title in results._metric_titles.items():
        values = {name: (m.metrics or {}).get(key, np.nan) for name, m in results.members.items()}
        charts[key] = replace(_by_group(results, title, values), caption=caption)
    caption = _caption(results, f"the {results.settings.split}")
    for k, chart in enumerate((c for each in sections(results).values() for c in each), 1):
        name = re.sub(r"\W+", "-", chart.title.lower()).strip("-")[:60]
        has_error_bars = not chart.is_map and chart.panels[0].y != "density"
        text = caption if has_error_bars else caption.replace(" ± standard deviation", "")
        charts[f"{k}-{name}"] = replace(chart, caption=f"{chart.caption} {text}")
    table = results.titled_table()
    return Exhibits(charts, {"analysis": table}, table.title)


def _caption(results: Results, split: str) -> str:
    parts = [results.setup, f"Measured on {split} split.", results.seeds_note]
    misses = summarize_labels([results.member(name).shortfall for name in results.analyses])
    parts.append(misses and f"Runs that did not end as planned: {misses}.")
    return " ".join(filter(None, parts))


def sections(results: Results) -> dict[str, list[Chart]]:
    """Return the charts of the measures that were computed, by the title of their section."""
    figures = {
        "Sharpness over a ball": _ball(results),
        "Curvature": _curvature(results),
        "Loss along a line": _slices(results),
        "Loss on a plane": _surfaces(results),
        "Sharpness": _sharpness(results),
    }
    return {title: [each for each in charts if each.panels] for title, charts in figures.items()}


def _sharpness(results: Results) -> Figures:
    top = {n: a.eigenvalues[0] for n, a in results.analyses.items() if a.eigenvalues is not None}
    if len({results.member(name).group for name in top}) > 1:
        chart = _by_group(results, TITLES["top_eigenvalue"], top)
        if len(chart.panels) == 1:  # The page's interactive charts support only one panel.
            caption = "A larger value means a sharper minimum."
            yield replace(chart, title="Top Hessian eigenvalue", caption=caption)


def _by_group(results: Results, title: str, by_run: Mapping[str, float]) -> Chart:
    """Plot a number of each run against a numeric setting that varies, or else by group."""
    rows: list[Row] = []
    for name, value in by_run.items():
        member = results.member(name)
        row = Row(cell=member.group, values=member.values, extra={title: value})
        rows.append(replace(row, shortfall=member.shortfall, error=member.error))
    return Display(rows=grid_rows(rows) or without_settings(rows)).chart(title)


def _ball(results: Results) -> Figures:
    """Plot how the loss and gradient change at random points, against their distance."""
    balls = {name: a.ball for name, a in results.analyses.items() if a.ball}
    for field, title, y, limit in (
        ("loss_change", "Mean loss change", "change of the loss", None),
        ("gradient_change", "Mean gradient change", "change of the gradient (2-norm)", None),
        ("spread", "Spread over random directions", "gradient change: std / mean", MAX_SPREAD),
        (
            "top_ratio",
            "Top Hessian direction / mean",
            "gradient change: top direction / mean",
            MAX_TOP_RATIO,
        ),
    ):
        curves = {name: (ball.radii, getattr(ball, field)) for name, ball in balls.items()}
        x = f"change of the parameters ({float(results.settings.p):g}-norm)"
        chart = _lines(results, title, curves, x, y, log=limit is None, limit=limit)
        caption = "The mean is over random points at each distance from the parameters."
        if limit:
            caption = "An isotropic minimum stays below the dashed limit at every radius."
        yield replace(chart, log=True, discrete=True, caption=caption)


def _curvature(results: Results) -> Figures:
    by_run = results.analyses.items()
    top = {
        name: (np.arange(len(a.eigenvalues)) + 1, a.eigenvalues)
        for name, a in by_run
        if a.eigenvalues is not None
    }
    chart = _lines(results, "Largest Hessian eigenvalues", top, "rank", "eigenvalue")
    caption = "Hessian eigenvalues are the curvatures along the principal directions."
    yield replace(chart, discrete=True, caption=caption)
    densities = {
        name: (a.density.grid, np.maximum(a.density.density, 1e-8 * a.density.density.max()))
        for name, a in by_run
        if a.density
    }
    chart = _lines(results, "Spectral density", densities, "eigenvalue", "density", log=True)
    for series in (series for panel in chart.panels for series in panel.series):
        # Draw only the mean. Peaks move between seeds, so a band would be misleading.
        series.marks[:] = [Mark(mark.x, [mark.mean]) for mark in series.marks]
    yield replace(
        chart, kind="curve", caption="The density estimates how all eigenvalues are spread."
    )
    values = {name: (a.sensitivity, a.sensitivity.values()) for name, a in by_run if a.sensitivity}
    chart = _lines(results, "Sensitivity", values, "parameter", "sensitivity", log=True)
    caption = "Sensitivity is the change of the gradient per unit of a standardized coefficient."
    yield replace(chart, caption=caption)


def _slices(results: Results) -> Figures:
    lines = {
        name: (a.slice.steps, a.slice.losses) for name, a in results.analyses.items() if a.slice
    }
    has_several_seeds = bool(results.seeds_note)
    kind = "curve" if has_several_seeds else "line"
    chart = _lines(results, "Filter-normalized random direction", lines, "step", "loss")
    caption = "At step 1 of the random direction, each filter has moved by its own norm."
    yield replace(chart, kind=kind, caption=caption)
    paths: dict[str, dict[str, tuple[Any, Any]]] = {}
    for (start, end), path in results.paired_paths.items():
        paths.setdefault(results.member(start).group, {})[end] = path.steps, path.losses
    for origin, curves in paths.items():
        chart = _lines(results, f"From {origin} (0) to each run (1)", curves, "step", "loss")
        caption = "A bump between two runs is a barrier on the straight line between their minima."
        yield replace(chart, kind=kind, caption=caption)


def _surfaces(results: Results) -> Figures:
    surfaces = {name: a.surface for name, a in results.analyses.items() if a.surface}
    losses = np.ma.masked_invalid([surface.losses for surface in surfaces.values()])
    for name, runs in results.groups.items():
        if not (seeds := [surfaces[run] for run in runs if run in surfaces]):
            continue
        # A contour chart takes one series for each column of the grid.
        series = [
            _series(float(step), [(each.steps, each.losses[:, k]) for each in seeds])
            for k, step in enumerate(seeds[0].steps)
        ]
        yield Chart(
            kind="contour",
            title=name,
            caption="Loss on a plane of two filter-normalized random directions.",
            x="direction 1",
            panels=[Panel(y="direction 2", series=series)],
            value="loss",
            limits=(float(losses.min()), float(losses.max())),
        )


def _lines(
    results: Results,
    title: str,
    curves: Mapping[str, tuple[Any, Any]],
    x: str,
    y: str,
    *,
    log: bool = False,
    limit: float | None = None,
) -> Chart:
    """Return a chart with a line per group, from each run's (x values, y values) in `curves`.

    `x` and `y` label the axes, and `limit` adds a horizontal line. Groups without data keep an
    empty series, so that each group has the same style in every chart.
    """
    series = [
        replace(
            _series(name, [curves[run] for run in runs if run in curves]),
            note=summarize_labels([results.member(run).shortfall for run in runs]),
        )
        for name, runs in results.groups.items()
    ]
    log = log and all(min(ys) > 0 for _, ys in curves.values())
    panel = Panel(y=y, series=series, log=log, references={"limit": limit} if limit else {})
    return Chart(title=title, x=x, panels=[panel] if curves else [])


def _series(name: Position, seeds: Sequence[tuple[Any, Any]]) -> Series:
    """Collect the seeds' values at each position, by interpolation if their positions differ."""
    xs = list(seeds[0][0]) if seeds else []
    if any(list(seed_xs) != xs for seed_xs, _ in seeds):
        # Merge all positions, and thin them to about as many as one seed has.
        xs = np.unique(np.concatenate([seed_xs for seed_xs, _ in seeds]))[:: len(seeds)]
        seeds = [(xs, np.interp(xs, seed_xs, ys)) for seed_xs, ys in seeds]
    points = zip(xs, *(ys for _, ys in seeds), strict=True)
    marks = [Mark(x if isinstance(x, str) else float(x), [*map(float, ys)]) for x, *ys in points]
    return Series(name, marks)
