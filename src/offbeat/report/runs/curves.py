"""The standard charts of a set of runs, for saved plots and exports.

`chart_of` draws training curves. If the runs vary a numeric setting such as the batch size,
`final_exhibits` also charts and tabulates their final values against it, as a sweep does.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ...charts.model import Chart, Exhibits, Table
from ...experiments.curves import curve_chart, extra_metric_names, metric_label, recorded_columns
from ...experiments.naming import value_label
from ...experiments.setting_text import setup_text
from ...sweep import Row, Rows
from ...sweep.results import row_fields, swept_values
from .ranking import Ranking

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


def final_exhibits(ranking: Ranking, metrics: Sequence[str] = ()) -> Exhibits:
    """Return charts and tables of the final values against a numeric setting.

    The result is empty unless the runs form a grid over such a setting.
    """
    if (sweep := _as_sweep(ranking)) is None:
        return Exhibits({}, {})
    stems = {FINAL_PREFIX + metric: metric for metric in metrics or [ranking.target.metric]}
    tables: dict[str, Table] = {}
    for stem, metric in stems.items():
        tables |= sweep.tables(metric, stem)
    charts = {stem: _mark_unfinished(sweep.chart(name), ranking) for stem, name in stems.items()}
    return Exhibits(charts, tables)


def final_chart(ranking: Ranking, metrics: Sequence[str]) -> Chart:
    """Return the final values against a numeric setting, with a panel for each metric."""
    if (sweep := _as_sweep(ranking)) is None:
        raise ValueError(
            f"{FINAL_PREFIX}{metrics[0]} needs runs that form a grid over a numeric setting; "
            f"plot {metrics[0]} instead"
        )
    (chart,) = sweep.exhibits(["+".join(metrics)]).charts.values()
    return _mark_unfinished(chart, ranking)


def _as_sweep(ranking: Ranking) -> Rows | None:
    """Return the runs as a sweep, without any methods that lack a varied setting of the others."""
    labels = [name for name, runs in ranking.groups.items() for _ in runs]
    varied = {name for e in ranking.tuned for name in e.varied if name.startswith("method.")}
    rows = [
        Row(cell=label, values=named.group.values, **row_fields(named.run))
        for label, named in zip(labels, ranking.named, strict=True)
        if named.run.metrics and varied <= named.group.values.keys()
    ]
    sweep = grid_rows(rows)
    if sweep is None or ranking.table.runs[0].description.is_script:
        return None
    descriptions = [(run.description, run.mode) for run in ranking.table.runs]
    sweep.split, sweep.stops_at_loss = ranking.table.split, bool(ranking.table.stopped_at)
    sweep.setup = setup_text(descriptions, rows[0].values)
    if any(entry.trials for entry in ranking.tuned):
        sweep.setup += " Learning rates are tuned for each point."
    if edges := [entry.label for entry in ranking.table.entries if entry.at_edge]:
        sweep.setup += f" The best is at the edge of the grid for {'; '.join(edges)}."
    notes = [*ranking.table.unfinished, *ranking.table.comparison_notes]
    sweep.setup += "".join(f" {note}." for note in notes)
    return sweep


def grid_rows(rows: Sequence[Row]) -> Rows | None:
    """Return the rows as a sweep if they form a full grid with a numeric setting, or else None.

    Each row is one run, and its `cell` is the name of its group of seeds, such as "LARS, batch
    size 32". The numeric setting becomes the x-axis, and the rest of the name ("LARS") the series.
    """
    have_same_settings = len({tuple(row.values) for row in rows}) == 1
    axis = Rows(rows).axis if have_same_settings else None
    if axis is None:
        return None
    # In a full grid, every combination of values occurs, and there is one group for each.
    values = swept_values(rows)
    combinations = math.prod(map(len, values.values()))
    points = {tuple(row.values.values()) for row in rows}
    groups = {row.cell for row in rows}
    if len(points) != combinations or len(groups) != combinations:
        return None
    names = [row.cell.removesuffix(f", {value_label(axis, row.values[axis])}") for row in rows]
    # Use the names, which the user may have chosen, only if they give one series per line of the
    # grid. Otherwise the sweep labels its series by their settings.
    series_count = len(set(names))
    if series_count > 1 and series_count * len(values[axis]) == combinations:
        return Rows(
            replace(row, values={axis: row.values[axis], "method": name})
            for row, name in zip(rows, names, strict=True)
        )
    return Rows(rows)


def chart_of(
    ranking: Ranking, metrics: Sequence[str], x: str | None = None, *, overlay: bool = False
) -> Chart:
    """Return the curves of some metrics with a caption. A target is drawn if the user set it."""
    table, target, groups = ranking.table, ranking.target, ranking.groups
    is_train_and_test = len(metrics) == 2 and f"train_{metrics[1]}" == metrics[0]
    targets = {} if ranking.is_chosen else {target.metric: target.value}
    overlay = overlay or (is_train_and_test and len(groups) == 1)
    chart = curve_chart(groups, metrics, x or table.axis, overlay=overlay, targets=targets)
    title = " and ".join(metric_label(name, table.split) for name in metrics)
    bands = f" Lines are means over {table.seeds}, and bands show one standard deviation."
    caption = table.setup + bands if table.seeds else table.setup
    caption += "".join(f" {note}." for note in table.shortfall_notes)
    chart = replace(chart, title=title[0].upper() + title[1:], caption=caption)
    return _mark_unfinished(chart, ranking)


def _mark_unfinished(chart: Chart, ranking: Ranking) -> Chart:
    """Say above the panels if runs are missing, since an image has no caption."""
    if not ranking.table.unfinished:
        return chart
    panels = [replace(p, title=f"{p.title} (unfinished)".lstrip()) for p in chart.panels]
    return replace(chart, panels=panels)
