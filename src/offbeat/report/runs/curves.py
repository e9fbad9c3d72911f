"""The standard charts of a set of runs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ...charts.model import Chart, Exhibits
from ...experiments.curves import curve_chart, metric_label, own_metrics, recorded
from ...experiments.naming import value_label
from ...experiments.setting_text import setup_text
from ...sweep import Row, Rows
from ...sweep.results import columns_of, results_of
from .ranking import Ranking


def default_figures(ranking: Ranking) -> list[list[str]]:
    """Return the metrics of each figure: main metric, loss, train vs. test, then custom ones."""
    rows = [row for run in ranking.table.runs for row in run.metrics]
    figures = [
        [name] for name in dict.fromkeys([ranking.target.metric, "loss", *own_metrics(rows)])
    ]
    figures[2:2] = [[f"train_{name}", name] for name in ("loss", "accuracy")]
    known = set(recorded(rows))
    return [names for names in figures if known.issuperset(names)]


def final_exhibits(ranking: Ranking, metrics: Sequence[str] = ()) -> Exhibits:
    """Return the final values against a numeric setting, if the runs form a grid over one."""
    labels = [name for name, runs in ranking.groups.items() for _ in runs]
    rows = grid_rows(
        [
            Row(cell=label, values=entry.group.values, **results_of(entry.run))
            for label, entry in zip(labels, ranking.named, strict=True)
            if entry.run.metrics
        ]
    )
    if rows is None or ranking.table.runs[0].description.is_script:
        return Exhibits({}, {})
    tuned = " Learning rates are tuned for each point." * any(e.trials for e in ranking.tuned)
    if edges := [entry.label for entry in ranking.table.entries if entry.at_edge]:
        tuned += f" The best is at the edge of the grid for {'; '.join(edges)}."
    about = [(run.description, run.mode) for run in ranking.table.runs]
    rows.split, rows.setup = (
        ranking.table.split,
        setup_text(about, ranking.named[0].group.values) + tuned,
    )
    stems = {f"final-{name}": name for name in metrics or [ranking.target.metric]}
    tables = {k: t for stem, name in stems.items() for k, t in rows.tables(name, stem).items()}
    return Exhibits({stem: rows.chart(name) for stem, name in stems.items()}, tables)


def grid_rows(rows: Sequence[Row]) -> Rows | None:
    """Return the rows as a sweep if they form a full grid with a numeric setting, or else None.

    The `cell` of each row names its group. Series take these names, which the user may have chosen.
    """
    if len({tuple(row.values) for row in rows}) != 1 or (axis := Rows(rows).axis) is None:
        return None
    points = {tuple(row.values.values()) for row in rows}
    if (
        not len({row.cell for row in rows})
        == len(points)
        == math.prod(map(len, columns_of(rows).values()))
    ):
        return None
    lines = [row.cell.removesuffix(f", {value_label(axis, row.values[axis])}") for row in rows]
    if len({*lines}) * len(columns_of(rows)[axis]) == len(points) and len({*lines}) > 1:
        return Rows(
            replace(row, values={axis: row.values[axis], "method": line})
            for row, line in zip(rows, lines, strict=True)
        )
    return Rows(rows)


def chart_of(
    ranking: Ranking, metrics: Sequence[str], x: str = "seconds", *, overlay: bool = False
) -> Chart:
    """Return the curves of some metrics with a caption. A target is drawn if the user set it."""
    table, target, groups = ranking.table, ranking.target, ranking.groups
    is_pair = len(metrics) == 2 and f"train_{metrics[1]}" == metrics[0]
    targets = {} if ranking.is_chosen else {target.metric: target.value}
    overlay = overlay or (is_pair and len(groups) == 1)
    chart = curve_chart(groups, metrics, x, overlay=overlay, targets=targets)
    title = " and ".join(metric_label(name, table.split) for name in metrics)
    seeds = max(map(len, groups.values()))
    bands = f" Lines are means over {seeds} seeds, and bands show one standard deviation."
    return replace(
        chart, title=title[0].upper() + title[1:], caption=table.setup + bands * (seeds > 1)
    )
