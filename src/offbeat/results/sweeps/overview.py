"""Tables that show a whole sweep at once, however many settings it has."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...charts.model import EMPTY_CELL, Table
from ...runs.naming import setting_label, value_label, value_words, without_replaced
from ..ranking.table import VALUE_EDGE_NOTE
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
    varied: Sequence[str],
    selection: Selection,
    titles: Mapping[str, str],
    caption: str,
) -> Table:
    """Return a row for each group, and a column for each setting and each metric in `titles`."""
    names = [*varied, *selection.tuned]
    lines: list[list[str]] = []
    for key, group in groups.items():
        values = group.rows[0].values if group.rows else dict(zip(varied, key, strict=True))
        edges = selection.edges_of(group.rows[0]) if group.rows else []
        lines.append([])
        for name in names:
            text = value_words(name, without_replaced(name, values.get(name, EMPTY_CELL), names))
            lines[-1].append(f"{text}*" if name in edges else text)
    if any(text.endswith("*") for line in lines for text in line):
        caption += f" {VALUE_EDGE_NOTE}."
    rows = [row for group in groups.values() for row in group.rows]
    for metric in titles:
        texts = format_cells(grouped(rows, varied, metric))
        for key, line in zip(groups, lines, strict=True):
            line.append(texts.get(key, EMPTY_CELL))
    head = [*map(setting_label, names), *titles.values()]
    return Table("Final results", head, lines, caption, len(names))
