"""Turn the pivot tables of a sweep into the panels of a chart."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import starmap

from ...charts.model import Mark, Panel, Position, Series
from ...experiments.config_diff import is_within
from ...experiments.metrics import ceiling_of
from ...runs.curves import LOG_METRICS, PERCENT_METRICS
from ...runs.naming import value_words
from ...runs.setting_text import legend_label
from ...util.errors import have_diverged
from ..rows.lines import parse_numbers
from .pivot import Pivot, failure_text
from .row import SEED, Group, Row


def panels_of(
    rows: Sequence[Row], metric: str, label: str, pivots: Sequence[Pivot], points: Mapping[str, str]
) -> list[Panel]:
    """Return a panel for each of a metric's pivot tables. `label` names its axis.

    Rows get separate marks at one position if their cells have different `points`.
    """
    scale = _scale_of(metric)
    miss = f"a run {' or '.join(dict.fromkeys(r.shortfall for r in rows if r.shortfall))}"
    panels = [
        Panel(
            title=fixed_text(table),
            y=label,
            series=[_series(table, column, miss, points) for column in table.column_values],
            ceiling=scale if ceiling_of(metric) else None,
        )
        for table in pivots
    ]
    means = [m.mean for p in panels for s in p.series for m in s.marks if not math.isnan(m.mean)]
    # Use a logarithmic scale for positive values that span a wide range.
    lowest = min(means, default=0)
    highest = max(means, default=0)
    is_wide = scale == 1 and highest > 50 * lowest
    is_log = lowest > 0 and (is_wide or metric in LOG_METRICS)
    return [replace(panel, log=is_log) for panel in panels]


def fixed_text(table: Pivot) -> str:
    return ", ".join(starmap(legend_label, table.fixed.items()))


def column_label(table: Pivot, value: str) -> str:
    return legend_label(table.columns, value) if table.columns else ""


def positions_of(setting: str, texts: Sequence[str]) -> list[float] | list[str]:
    return parse_numbers(texts) or [value_words(setting, text) for text in texts]


def mark_of(x: Position, group: Group) -> Mark:
    """Return a group's point in a chart, with a note on its failures."""
    note = failure_text(group).replace("diverged", "div.") or "n/a"
    note = re.sub(r" (?=\S+$)", "\n", note)  # A heat map shows it in a narrow cell.
    values = [_scale_of(group.metric) * group._value_of(row) for row in group.rows]
    return Mark(x, values, note, have_diverged(row.error for row in group.rows))


def in_panel(rows: Sequence[Row], table: Pivot) -> dict[str, list[Row]]:
    """Return the rows that agree with the fixed settings of a panel, named by their others."""
    named: dict[str, list[Row]] = {}
    for row in rows:
        # The swept value that lacks the axis, such as another method, belongs in every panel.
        shared = [name for name in table.fixed if not is_within(table.rows, name)]
        if all(row.values.get(name) in (None, table.fixed[name]) for name in shared):
            own = {n: text for n, text in row.values.items() if n not in (SEED, *shared)}
            named.setdefault(", ".join(starmap(legend_label, own.items())), []).append(row)
    return named


def reference_heights(groups: Mapping[str, Sequence[Row]], metric: str) -> dict[str, float]:
    """Return `Panel.references` for the named groups of seeds that lack the horizontal setting."""
    heights: dict[str, float] = {}
    for cell, rows in groups.items():
        mark = mark_of(cell, Group(rows=rows, metric=metric))
        name = f"{cell}: {mark.mean:.3g}" if len(groups) > 1 else cell
        name += " (not all seeds)" if mark.is_partial else ""
        heights[f"{cell}: no value" if math.isnan(mark.mean) else name] = mark.mean
    return heights


def _scale_of(metric: str | None) -> int:
    return 100 if metric in PERCENT_METRICS else 1


def _series(table: Pivot, column: str, miss: str, points: Mapping[str, str]) -> Series:
    """Return a column of a pivot table as a series, with the note `miss` where runs fell short."""
    marks: list[Mark] = []
    events: list[Mark] = []
    positions = positions_of(table.rows, table.row_values)
    for x, row in zip(positions, table.row_values, strict=True):
        whole = table.groups.get((row, column), Group(rows=[]))
        for point in dict.fromkeys(points.get(each.cell) for each in whole.rows):
            group = replace(whole, rows=[r for r in whole.rows if points.get(r.cell) == point])
            marks.append(mark_of(x, group))
            if group.shortfall:
                events.append(replace(marks[-1], note=miss))
    return Series(column_label(table, column), marks, events=events)
