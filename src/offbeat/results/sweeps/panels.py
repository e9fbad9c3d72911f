"""Turn the pivot tables of a sweep into the panels of a chart."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import starmap

from ...charts.model import Mark, Panel, Position, Series
from ...experiments.metrics import ceiling_of
from ...runs.curves import LOG_METRICS, PERCENT_METRICS
from ...runs.naming import value_words
from ...runs.setting_text import legend_label
from ...util.errors import have_diverged
from .pivot import Pivot, failure_text
from .row import Group, Row, parse_numbers


def panels_of(rows: Sequence[Row], metric: str, label: str, pivots: Sequence[Pivot]) -> list[Panel]:
    """Return a panel for each of a metric's pivot tables. `label` names its axis."""
    scale = _scale_of(metric)
    miss = f"a run {' or '.join(dict.fromkeys(r.shortfall for r in rows if r.shortfall))}"
    panels = [
        Panel(
            title=fixed_text(table),
            y=label,
            series=[_series(table, column, miss) for column in table.column_values],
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


def _scale_of(metric: str | None) -> int:
    return 100 if metric in PERCENT_METRICS else 1


def _series(table: Pivot, column: str, miss: str) -> Series:
    """Return a column of a pivot table as a series, with the note `miss` where runs fell short."""
    marks: list[Mark] = []
    events: list[Mark] = []
    positions = positions_of(table.rows, table.row_values)
    for x, row in zip(positions, table.row_values, strict=True):
        if group := table.groups.get((row, column)):
            marks.append(mark_of(x, group))
            if group.shortfall:
                events.append(replace(marks[-1], note=miss))
    return Series(column_label(table, column), marks, events=events)
