"""Turn each figure of a study file into a `Chart` of measured and published values.

`_measured_marks` makes the marks (data points) of each measure at each grid point, and `_arrange`
groups them into panels and series according to the axes of the grid.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from ..charts.model import Chart, Mark, Panel, Series
from ..runs.outcome import summarize_labels
from ..textio.tables import read_table
from .curves import column
from .formatting import finite_mean, setup_caption
from .grid import axis_of, describe_point, select, varying
from .measures import Measurements
from .schema import Figure, Point, PublishedData, Study, StudyError, as_list, unknown
from .validation import locate_errors, optional_at_smoke


def study_charts(data: Measurements) -> dict[str, Chart]:
    """Return the charts of a study's figures, by name."""
    study, charts = data.study, dict[str, Chart]()
    for name, figure in study.figures.items():
        with locate_errors(study, f"figures.{name}"), optional_at_smoke(study):
            if (chart := chart_of(data, figure)).panels:
                charts[name] = chart
    return charts


def chart_of(data: Measurements, figure: Figure) -> Chart:
    """Return a chart with panels of measured values, followed by those of published values."""
    study, part = data.study, data.study.part_of(figure.of)
    x_axis = None if figure.kind == "curve" else axis_of(study.parts[part], figure.x)
    measures = [figure.value] if figure.value else figure.y  # Only a heat map has a `value`.
    marks = _measured_marks(data, figure, measures, x_axis)
    panels = _arrange(data, figure, marks, published=False)
    if figure.published:
        marks = _read_published(study, figure, figure.published, measures)
        panels += _arrange(data, figure, marks, published=True)
    source = f"Published values: {figure.published.source}." if figure.published else ""
    setup = setup_caption(data, part)
    if figure.kind in ("paired", "heatmap"):  # These have no error bars.
        setup = setup.replace(" ± standard deviation", "")
    return Chart(
        kind=figure.kind,
        x=_axis_title(study, figure, figure.x),
        panels=panels,
        value=_axis_title(study, figure, figure.value) if figure.value else "",
        log="x" in figure.log,
        discrete=x_axis is not None,
        limits=figure.limits,
        title=figure.title,
        caption=" ".join(filter(None, [figure.caption, setup, source])),
    )


def _measured_marks(
    data: Measurements, figure: Figure, measures: list[str], x_axis: str | None
) -> list[tuple[str, Point, Mark]]:
    """Return (measure, point, mark) triples. `x_axis` is None if x is a measure or a metric."""
    study, part = data.study, data.study.part_of(figure.of)
    x_scale = _multiplier(study, part, figure.x)
    marks: list[tuple[str, Point, Mark]] = []
    for measure in measures:
        scale = _multiplier(study, part, measure)
        for point in select(study, figure.of):
            records = [run.record for run in data.runs(part, point)]
            has_diverged = any(record.status == "diverged" for record in records)
            note = "div." if has_diverged else "n/a"
            if figure.kind == "curve":
                # Make one mark per evaluation from all seeds. The curve ends with the shortest run.
                xs = zip(*(column(record, figure.x) for record in records), strict=False)
                ys = zip(*(column(record, measure) for record in records), strict=False)
                for x, y in zip(xs, ys, strict=True):
                    mark = Mark(
                        float(np.mean(x)) * x_scale,
                        (np.array(y) * scale).tolist(),
                        note,
                        has_diverged,
                    )
                    marks.append((measure, point, mark))
            else:
                x = (
                    point[x_axis]
                    if x_axis
                    else finite_mean(data.values(part, point, figure.x)) * x_scale
                )
                values = data.values(part, point, measure) * scale
                marks.append((measure, point, Mark(x, values.tolist(), note, has_diverged)))
    return marks


def _axis_title(study: Study, figure: Figure, name: str) -> str:
    measure = study.measure(study.part_of(figure.of), _full_name(study, figure, name))
    text = f"{measure.label} ({measure.unit})" if measure.unit else measure.label
    return "" if text == "arm" else text


def _multiplier(study: Study, part: str, measure: str) -> int:
    return 100 if study.measure(part, measure).unit == "%" else 1


def _full_name(study: Study, figure: Figure, name: str) -> str:
    return axis_of(study.parts[study.part_of(figure.of)], name) or name


def _arrange(
    data: Measurements, figure: Figure, marks: list[tuple[str, Point, Mark]], *, published: bool
) -> list[Panel]:
    """Split marks into panels and series by every axis that varies, to average only over seeds."""
    if not marks:
        return []
    study, shortfalls = data.study, dict[Any, list[str | None]]()
    first_measure, _, _ = marks[0]
    y = _full_name(study, figure, figure.y[0])
    panel_axes, series_axes = _split_axes(study, figure, [point for _, point, _ in marks])
    origin = "Published" if published else "offbeat" if figure.published else ""
    # Collect the marks by (measure, panel title) and series. Each row of a heat map is a series.
    panels: dict[tuple[str, str], dict[Any, list[Mark]]] = {}
    for measure, point, mark in marks:
        title = ": ".join(filter(None, [origin, describe_point(study, point, panel_axes)]))
        series = point[y] if figure.kind == "heatmap" else describe_point(study, point, series_axes)
        panels.setdefault((measure, title), {}).setdefault(series, []).append(mark)
        # The legend counts the runs that fell short. Count each run once, not once per measure.
        if not published and measure == first_measure and figure.kind != "curve":
            runs = data.runs(study.part_of(figure.of), point)
            shortfalls.setdefault(series, []).extend(run.record.shortfall for run in runs)
    return [
        Panel(
            title=title,
            y=_axis_title(study, figure, y if figure.kind == "heatmap" else measure),
            series=[
                Series(
                    name,
                    line,
                    _failure_note(figure, line) or summarize_labels(shortfalls.get(name, [])),
                )
                for name, line in series.items()
            ],
            log=bool({"y", measure} & set(figure.log)) and figure.kind != "heatmap",
            group=origin,
            ceiling=100 if _multiplier(study, study.part_of(figure.of), measure) == 100 else None,
        )
        for (measure, title), series in panels.items()
    ]


def _split_axes(study: Study, figure: Figure, points: list[Point]) -> tuple[list[str], list[str]]:
    """Return the grid axes whose values get separate panels, and those that get separate series."""
    x, y = (_full_name(study, figure, name) for name in (figure.x, figure.y[0]))
    requested_axes = [_full_name(study, figure, name) for name in figure.panels]
    panel_axes = [axis for axis in requested_axes if axis in points[0]]
    differing = varying(points)
    series_axes = [axis for axis in differing if axis not in (x, *panel_axes)]
    if figure.kind == "heatmap":  # A heat map shows only x and y, so other axes need panels.
        panel_axes += [axis for axis in series_axes if axis != y]
    elif figure.kind == "line" and x not in points[0]:
        # x is a measure, so each line joins the points along the first axis.
        series_axes = series_axes[1:]
    return panel_axes, series_axes


def _failure_note(figure: Figure, marks: list[Mark]) -> str:
    """Return the legend's note on failures that have no position at which to mark them."""
    if figure.kind == "curve":
        return "a seed diverged" if any(mark.has_diverged for mark in marks) else ""
    count = sum(isinstance(mark.x, float) and math.isnan(mark.x) for mark in marks)
    return f"{count} of {len(marks)} points diverged or missed the target" if count else ""


def _read_published(
    study: Study, figure: Figure, source: PublishedData, measures: list[str]
) -> list[tuple[str, Point, Mark]]:
    """Read a figure's CSV file of published values, as (measure, point, mark) triples."""
    table = read_table(study.published_file(source.file), header=True, comments=True)
    columns: dict[str, list[Any]] = {
        _full_name(study, figure, name): table.numbers(name, missing=True).tolist()
        if table.is_numeric(name)
        else table.text(name)
        for name in table.names
        if name
    }
    for name in (figure.x, *figure.y, *measures, *source.of):
        if _full_name(study, figure, name) not in columns:
            raise unknown(f"column of {source.file}", name, columns)
    wanted = {_full_name(study, figure, name): as_list(v) for name, v in source.of.items()}
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    rows = [row for row in rows if all(row[name] in values for name, values in wanted.items())]
    if not rows:
        raise StudyError(f"no row of {source.file} matches {source.of}")
    x, part = _full_name(study, figure, figure.x), study.part_of(figure.of)
    return [
        (
            measure,
            {name: value for name, value in row.items() if name not in measures},
            Mark(row[x], [float(row[measure]) * _multiplier(study, part, measure)]),
        )
        for measure in measures
        for row in rows
    ]
