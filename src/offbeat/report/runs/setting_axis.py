"""Arrange the final values of a comparison's rows as lines against one varied setting."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ...results.reading.rankings import Ranking
from ...runs.naming import without_replaced
from ...runs.setting_text import legend_label
from ...sweep import Row, Rows

_BETWEEN_PARTS = re.compile(r", (?![^()]*\))")
"""A comma outside parentheses."""


def against_setting(ranking: Ranking, rows: Sequence[Row], setting: str) -> Rows:
    """Return the runs that have a setting, as a sweep over it and the name of their line.

    A line joins the rows of one method that agree on all other varied settings.
    """
    positions: dict[str, str] = {}  # By the name of the table's row.
    members: dict[str, list[str]] = {}  # By the full name of the line.
    for entry, method in zip(ranking.table.entries, ranking.table.methods, strict=True):
        varied = {name: text for name, text in entry._record.varied.items() if name != setting}
        if entry.runs and setting in entry._record.varied:
            positions[entry.label] = without_replaced(
                setting, entry._record.varied[setting], entry._record.tuned
            )
            line = ", ".join([method, *(legend_label(name, varied[name]) for name in varied)])
            members.setdefault(line, []).append(entry.label)
    # Prefer what the rows' names have in common, since the user may have chosen them.
    names = list(map(_common_parts, members.values()))
    if not all(names) or len(set(names)) < len(names):
        names = list(members)
    values: dict[str, dict[str, str]] = {}
    for name, cells in zip(names, members.values(), strict=True):
        counts = Counter(positions[cell] for cell in cells)
        for cell in cells:  # Never average rows of two comparisons that share a position.
            line = name if counts[positions[cell]] == 1 else cell
            values[cell] = {setting: positions[cell], "method": line}
    return Rows(replace(row, values=values[row.cell]) for row in rows if row.cell in values)


def _common_parts(names: Sequence[str]) -> str:
    first, *others = map(_BETWEEN_PARTS.split, names)
    return ", ".join(part for part in first if all(part in parts for parts in others))
