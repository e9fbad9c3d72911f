"""Tables that show a whole sweep at once, however many settings it has."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ...charts.model import EMPTY_CELL, Table
from ...runs.naming import setting_label, value_label, value_words
from ..ranking.table import VALUE_EDGE_NOTE
from ..rows.provenance import Values
from .pivot import format_cells
from .row import Group, Row, grouped, swept_values
from .selection import Selection


def wide_table(rows: Sequence[Row], varied: Sequence[str], metric: str, title: str) -> Table:
    """Return one metric. The setting with the most values gives the columns."""
    swept = swept_values(rows)
    across = max(varied, key=lambda name: len(swept[name]))
    down = [name for name in varied if name != across]
    texts = format_cells(grouped(rows, [*down, across], metric))
    head = [*map(setting_label, down), *(value_label(across, value) for value in swept[across])]
    lines = [
        [*map(value_words, down, key), *(texts.get((*key, value), "") for value in swept[across])]
        for key in grouped(rows, down)
    ]
    return Table(title, head, lines, stub=len(down))


def long_table(
    groups: Mapping[tuple[str, ...], Group],
    settings: Sequence[Values],
    selection: Selection,
    titles: Mapping[str, str],
    caption: str,
) -> Table:
    """Return a row for each group, with its `settings` and the metrics in `titles`."""
    names = list(dict.fromkeys(name for values in settings for name in values))
    lines: list[list[str]] = []
    for values, group in zip(settings, groups.values(), strict=True):
        edges = selection.edges_of(group.rows[0]) if group.rows else []
        lines.append([])
        for name in names:
            text = value_words(name, values.get(name) or EMPTY_CELL)
            lines[-1].append(f"{text}*" if name in edges else text)
    if any(text.endswith("*") for line in lines for text in line):
        caption += f" {VALUE_EDGE_NOTE}."
    for metric in titles:
        texts = format_cells(
            {key: replace(g, metric=metric) for key, g in groups.items() if g.rows}
        )
        for key, line in zip(groups, lines, strict=True):
            line.append(texts.get(key, EMPTY_CELL))
    head = [*map(setting_label, names), *titles.values()]
    return Table("Final results", head, lines, caption, len(names))
