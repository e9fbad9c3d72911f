"""Arrange the final values of a comparison's rows as lines against one varied setting."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ...experiments.config_diff import is_within
from ...results.reading.rankings import Ranking
from ...results.rows.one_machine import ONE_MACHINE, needs_several_workers
from ...results.rows.provenance import Record, Values
from ...results.sweeps.row import Row
from ...runs.naming import LR_SETTING, without_replaced
from ...runs.setting_text import legend_label

_BETWEEN_PARTS = re.compile(r", (?![^()]*\))")
"""A comma outside parentheses."""


def varied_settings(ranking: Ranking) -> set[str]:
    """Return the settings that final values can be drawn against."""
    return {name for values in _row_settings(ranking).values() for name in values} - {"method"}


def _row_settings(ranking: Ranking) -> dict[str, Values]:
    """Return the settings that define each row with runs, by its name."""
    differences = {named.run: named.group.values for named in ranking.named}
    settings: dict[str, Values] = {}
    for entry, method in zip(ranking.table.entries, ranking.table.methods, strict=True):
        if not entry.runs:
            continue
        record = entry._record
        values = differences[entry.runs[0]]
        if ranking.tuned or record.is_swept:  # Only loose runs are defined by every difference.
            values = {name: text for name, text in values.items() if _is_free(name, record)}
        if method == ONE_MACHINE:
            values = {name: values[name] for name in values if not needs_several_workers(name)}
        settings[entry.label] = values | record.varied
    return settings


def _is_free(name: str, record: Record) -> bool:
    """Return whether `compare_runs` let a setting differ, and the record has no value for it."""
    free = [*record.free, LR_SETTING] if record.free else []
    is_recorded = any(is_within(name, each) for each in (*record.varied, *record.tuned))
    return not is_recorded and any(is_within(name, each) for each in free)


def against_setting(ranking: Ranking, rows: Sequence[Row], setting: str) -> list[Row]:
    """Return the runs that have a setting, each with its value and the name of their line.

    A line joins the rows of one method that agree on all other varied settings. The learning rate
    may change along a line, unless it is all that tells two rows apart.
    """
    settings = _row_settings(ranking)
    lines: dict[str, list[str]] = {}  # The parts of the line's name, by the name of the row.
    positions: dict[str, str] = {}
    for entry, method in zip(ranking.table.entries, ranking.table.methods, strict=True):
        varied = settings.get(entry.label, {})
        if setting in varied:
            positions[entry.label] = without_replaced(setting, varied[setting], entry._record.tuned)
            others = (name for name in varied if name not in (setting, LR_SETTING))
            lines[entry.label] = [method, *(legend_label(name, varied[name]) for name in others)]
    has_line_per_rate = len({(positions[cell], *lines[cell]) for cell in lines}) < len(lines)
    members: dict[str, list[str]] = {}  # By the full name of the line.
    for cell, parts in lines.items():
        if has_line_per_rate and setting != LR_SETTING and LR_SETTING in settings[cell]:
            parts.append(legend_label(LR_SETTING, settings[cell][LR_SETTING]))
        members.setdefault(", ".join(parts), []).append(cell)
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
    return [replace(row, values=values[row.cell]) for row in rows if row.cell in values]


def _common_parts(names: Sequence[str]) -> str:
    first, *others = map(_BETWEEN_PARTS.split, names)
    return ", ".join(part for part in first if all(part in parts for parts in others))
