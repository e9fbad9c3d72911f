"""The standard charts of a set of runs, for saved plots and exports.

`chart_of` draws training curves. If the runs vary a numeric setting such as the batch size,
`final_exhibits` also charts and tabulates their final values against it, as a sweep does.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from ...charts.model import Chart, Exhibits, Table
from ...experiments.metrics import advice_on_computing, available_metrics
from ...results.reading.rankings import Ranking
from ...results.rows.lines import Lines
from ...results.rows.one_machine import ONE_MACHINE, is_one_machine, needs_several_workers
from ...results.sweeps.display import Display
from ...results.sweeps.panels import reference_heights
from ...results.sweeps.row import TIME_METRICS, Row, row_fields, swept_values
from ...runs.curves import (
    PROGRESS_COLUMNS,
    curve_chart,
    extra_metric_names,
    is_one_quantity,
    metric_label,
    not_recorded,
    recorded_columns,
)
from ...runs.edits import edit_notes
from ...runs.setting_text import legend_label, setup_text, with_units
from ...util.notices import join_names
from .setting_axis import against_setting, is_setting_axis, joining_setting, varied_settings

FINAL_PREFIX = "final-"
"""Precedes the metric in the name of a figure or table of final values."""


def default_figures(ranking: Ranking) -> list[list[str]]:
    """Return the metrics of each default figure. A figure with an unrecorded one is left out."""
    rows = [row for run in ranking.table.runs for row in run.metrics]
    figures = [
        [name] for name in dict.fromkeys([ranking.target.metric, "loss", *extra_metric_names(rows)])
    ]
    # After the first two figures, insert those that compare training and test values.
    figures[2:2] = [[f"train_{name}", name] for name in ("loss", "accuracy")]
    known = set(recorded_columns(rows))
    return [names for names in figures if known.issuperset(names)]


def final_exhibits(ranking: Ranking, metrics: Sequence[str] = (), x: str | None = None) -> Exhibits:
    """Return charts and tables of the final values against a numeric setting.

    The result is empty unless the runs form a grid over such a setting, or `x` is a varied one.
    """
    rows = _final_rows(ranking)
    grid = _as_grid(ranking, rows)
    display = _to_draw(ranking, rows, grid, x)
    if display is None:
        return Exhibits({}, {})
    stems = {FINAL_PREFIX + metric: metric for metric in metrics or [ranking.target.metric]}
    tables: dict[str, Table] = {}
    for stem, metric in stems.items() if grid or not display.lines.scattered else ():
        for name, table in (grid or display).tables(metric, stem).items():
            note = f"{table.note} {ranking.table.latest_note([metric])}".strip()
            tables[name] = replace(table, note=note)
    charts = {
        stem: _chart_with_lines(ranking, display, rows, [name]) for stem, name in stems.items()
    }
    return Exhibits(charts, tables)


def recorded_metrics(ranking: Ranking) -> list[str]:
    """Return the metrics that a curve can have on either axis."""
    return available_metrics(row for run in ranking.table.runs for row in run.metrics)


def is_final(ranking: Ranking, name: str) -> bool:
    """Return whether a name selects final values, as "final-loss" does, and not a curve."""
    recorded = available_metrics(row for run in ranking.table.runs for row in run.metrics[-1:])
    is_only_in_table = name in (*ranking.table.columns, *TIME_METRICS) and name not in recorded
    return is_only_in_table or name.startswith(FINAL_PREFIX)


def _final_chart(
    ranking: Ranking, names: Sequence[str], x: str | None, y: str | None, swept: Sequence[str]
) -> Chart:
    """Return a panel for each column of the table: against a numeric setting, or else as bars."""
    table = ranking.table
    if unknown := [name for name in names if name not in (*table.columns, *TIME_METRICS)]:
        advice = f"choose from {', '.join(table.columns)}{advice_on_computing(unknown[0])}"
        raise ValueError(f"unknown column {unknown[0]!r:.200}; {advice}")
    recorded = recorded_columns(row for run in table.runs for row in run.metrics)
    if "accuracy" in names and "accuracy" not in recorded:  # Every table has this column.
        raise not_recorded("accuracy", recorded)
    # A metric keeps its name, from which the chart takes its unit and scale.
    metrics = available_metrics(row for run in table.runs for row in run.metrics[-1:])
    metrics = [*metrics, *TIME_METRICS]
    titles = {n: table.columns[n].title for n in names if n not in metrics or n in PROGRESS_COLUMNS}
    for name in (name for name in titles if name.endswith("_to_target")):
        titles[name] = (
            f"{name.removesuffix('_to_target')} to {ranking.target.describe(table.split)}"
        )
    rows = _final_rows(ranking, titles)
    grid = _as_grid(ranking, rows)
    default_axis = grid.axis if grid else None
    choices = sorted({*varied_settings(ranking), default_axis or "method"})
    for axis, name in {"x": x, "y": y}.items():
        if name and name not in choices and not (axis == "x" and "," in name):
            raise ValueError(
                f"{axis} is {name!r:.200}, but this figure shows final values; choose from "
                f"{', '.join(swept or choices)}, or leave it out"
            )
    names = [titles.get(name, name) for name in names]
    if y:
        if x in (None, y):
            raise ValueError(f"y is {y!r}; for a heat map, pass another setting as x")
        display = _display_of(ranking, *against_setting(ranking, rows, x, y))
        return mark_unfinished(display.heatmap(names, *display.lines.axes), ranking)
    x = x or (None if grid else joining_setting(ranking))
    display = _to_draw(ranking, rows, grid, x) or _display_of(ranking, without_settings(rows))
    return _chart_with_lines(ranking, display, rows, names)


def _to_draw(
    ranking: Ranking, rows: Sequence[Row], grid: Display | None, x: str | None
) -> Display | None:
    """Return all rows that have the varied setting `x`, or else the axis of their `grid`."""
    if x and is_setting_axis(ranking, x):
        return _display_of(ranking, *against_setting(ranking, rows, x))
    if grid and grid.axis and is_setting_axis(ranking, grid.axis):
        more, lines = against_setting(ranking, rows, grid.axis)
        if len(more) > len(grid.rows):
            return _display_of(ranking, more, lines)
    return grid


def _chart_with_lines(
    ranking: Ranking, display: Display, rows: Sequence[Row], names: Sequence[str]
) -> Chart:
    """Chart a display, with a horizontal line for each row of the table that it lacks."""
    chart = display.chart(*names)
    drawn = {row.cell for row in display.rows}
    others = [entry.label for entry in ranking.table.entries if entry.label not in drawn]
    groups = {cell: [row for row in rows if row.cell == cell] for cell in others}
    lines = {display.quantity(metric): reference_heights(groups, metric) for metric in names}
    panels = [replace(panel, references=lines[panel.y]) for panel in chart.panels]
    caption = f"{chart.caption} {ranking.table.latest_note(names)}".strip()
    return mark_unfinished(replace(chart, panels=panels, caption=caption), ranking)


def _final_rows(ranking: Ranking, titles: Mapping[str, str] = {}) -> list[Row]:
    """Return a row for each run. The table's columns in `titles` become metrics of these names."""
    table = ranking.table
    rows: list[Row] = []
    entries = [entry for entry in table.entries for _ in entry.runs]
    for entry, named in zip(entries, ranking.named, strict=True):
        if named.run.metrics:
            fields = row_fields(named.run)
            cells = {title: table.number(name, entry, named.run) for name, title in titles.items()}
            fields["extra"] = {**fields["extra"], **cells}
            rows.append(Row(cell=entry.label, values=named.group.values, **fields))
    return rows


def _as_grid(ranking: Ranking, rows: Sequence[Row]) -> Display | None:
    """Return the rows as a grid, without any methods that lack a varied setting of the others."""
    varied = {name for entry in ranking.tuned for name in entry.varied}
    rows = [row for row in rows if all(n in row.values for n in varied if n.startswith("method."))]
    # The baseline on one machine lacks a varied cluster. Otherwise, its own cluster is no axis.
    alone = {name for name, runs in ranking.groups.items() if is_one_machine(runs[0])}
    if any(entry.label == ONE_MACHINE for entry in ranking.tuned):
        if any(map(needs_several_workers, varied)):
            rows = [row for row in rows if row.cell not in alone]
        rows = [replace(row, values=_without_cluster(row.values, varied)) for row in rows]
    grid = grid_rows(rows)
    if grid is None or ranking.table.runs[0].description.is_script:
        return None
    return _display_of(ranking, grid)


def _without_cluster(values: Mapping[str, str], kept: Collection[str]) -> dict[str, str]:
    return {n: text for n, text in values.items() if n in kept or not needs_several_workers(n)}


def _display_of(ranking: Ranking, rows: Sequence[Row], lines: Lines | None = None) -> Display:
    """Return some of a ranking's rows with their caption."""
    table = ranking.table
    settings = rows[0].values
    edges = [entry.label for entry in table.entries if entry._record.edges]
    is_tuned = all(entry._record.is_searched for entry in table.entries)
    sentences = [
        table.methods_note if "method" in settings or not settings else "",
        setup_text([(run.description, run.mode) for run in table.runs], settings),
        table.training,
        "Learning rates are tuned for each point." if is_tuned else "",
        f"The best is at the edge of the grid for {join_names(edges)}." if edges else "",
        *(f"{note}." for note in [*table.unfinished, *table.comparison_notes]),
    ]
    setup = " ".join(filter(None, sentences))
    return Display(
        rows=rows,
        lines=lines or Lines(),
        points={row.cell: row.cell for row in rows if lines},
        split=table.split,
        setup=setup,
        stops_at_loss=bool(table.stopped_at),
    )


def without_settings(rows: Sequence[Row]) -> list[Row]:
    """Return the rows for a chart with one bar for each group of seeds."""
    return [replace(row, values={}) for row in rows]


def grid_rows(rows: Sequence[Row]) -> Sequence[Row] | None:
    """Return the rows as lines if they form a full grid with a numeric setting, or else None.

    Each row is one run, and its `cell` is the name of its group of seeds, such as "LARS, batch
    size 32". The numeric setting becomes the x-axis, and the rest of the name ("LARS") the series.
    """
    have_same_settings = len({tuple(row.values) for row in rows}) == 1
    axis = Display(rows=rows).axis if have_same_settings else None
    if axis is None:
        return None
    # In a full grid, every combination of values occurs, and there is one group for each.
    values = swept_values(rows)
    combinations = math.prod(map(len, values.values()))
    points = {tuple(row.values.values()) for row in rows}
    groups = {row.cell for row in rows}
    if len(points) != combinations or len(groups) != combinations:
        return None
    names = [
        with_units(row.cell, {axis: row.values[axis]}).removesuffix(
            f", {legend_label(axis, row.values[axis])}"
        )
        for row in rows
    ]
    # Use the names, which the user may have chosen, only if they give one series per line of the
    # grid. Otherwise the chart labels its series by their settings.
    series_count = len(set(names))
    if series_count > 1 and series_count * len(values[axis]) == combinations:
        return [
            replace(row, values={axis: row.values[axis], "method": name})
            for row, name in zip(rows, names, strict=True)
        ]
    return rows


def chart_of(
    ranking: Ranking,
    metrics: Sequence[str],
    x: str | None = None,
    y: str | None = None,
    *,
    overlay: bool = False,
    as_curves: bool = False,
    swept: Sequence[str] = (),
) -> Chart:
    """Return the curves of some metrics with a caption. A target is drawn if the user set it.

    Names for which `is_final` holds give a chart of final values instead, unless `as_curves`. So
    does an `x` that is a varied setting, and `y` makes it a heat map. An error about `x` lists the
    `swept` settings too.
    """
    are_final = all(is_final(ranking, name) for name in metrics) and not as_curves
    if are_final or y or is_setting_axis(ranking, x) or (metrics == ["seconds"] and not x):
        return _final_chart(
            ranking, [name.removeprefix(FINAL_PREFIX) for name in metrics], x, y, swept
        )
    table = ranking.table
    target = ranking.target
    groups = ranking.groups
    settings = swept or sorted(varied_settings(ranking))
    if x and settings and x not in recorded_metrics(ranking):
        raise not_recorded(x, [*recorded_metrics(ranking), *settings])
    is_train_and_test = len(metrics) == 2 and f"train_{metrics[1]}" == metrics[0]
    targets = {target.metric: target.value} if table.has_target and not ranking.is_chosen else {}
    has_validation = any("validation_" in name for name in metrics)
    has_validation = has_validation and is_one_quantity(metrics, table.runs)
    overlay = overlay or ((is_train_and_test or has_validation) and len(groups) == 1)
    chart = curve_chart(groups, metrics, x or table.axis, overlay=overlay, targets=targets)
    title = " and ".join(metric_label(name, table.split) for name in metrics)
    bands = f" Lines are means over {table.seeds}, and bands show one standard deviation."
    caption = table.setup + bands if table.seeds else table.setup
    caption += "".join(f" {note}." for note in table.shortfall_notes)
    chart = replace(chart, title=title[0].upper() + title[1:], caption=caption)
    return mark_unfinished(chart, ranking)


def mark_unfinished(chart: Chart, ranking: Ranking) -> Chart:
    """Say above the panels if runs are missing or not alike."""
    is_named = all(each.key is not None for each in ranking.named)
    marks = {
        "unfinished": ranking.table.unfinished,
        "different data": ranking.table.data_notes,
        "code changed between runs": edit_notes(ranking.table.runs, (), is_named),
    }
    return chart.marked(", ".join(mark for mark, notes in marks.items() if notes))
