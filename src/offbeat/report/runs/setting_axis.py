"""Arrange the final values of a comparison's rows as lines against a setting that differs.

The horizontal axis may have several names with commas between them, as in
"method.local_steps,method.period". Each row then uses the one that it has.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from ...experiments.config_diff import is_within
from ...results.ranking.table import ResultsTable
from ...results.reading.named_runs import given_name
from ...results.reading.rankings import Ranking
from ...results.rows.columns import inner_of_rows
from ...results.rows.entries import Entry
from ...results.rows.inference import fixed_value
from ...results.rows.lines import Lines, lines_along, parse_numbers
from ...results.rows.one_machine import ONE_MACHINE, needs_several_workers
from ...results.rows.provenance import Values
from ...results.sweeps.row import Row
from ...runs.naming import LR_SETTING, setting_label, without_replaced
from ...runs.setting_text import legend_label
from ...util.long_lists import ShortLists
from ...util.notices import join_names

_BETWEEN_PARTS = re.compile(r", (?![^()]*\))")
"""A comma outside parentheses."""


@dataclass(frozen=True)
class _Point:
    """A row with runs. `varied` and `extra` are as in `lines_along`, and omit tuned settings."""

    entry: Entry
    varied: Values
    extra: Values

    @property
    def settings(self) -> Values:
        return self.extra | self.varied


_POINTS = WeakKeyDictionary[ResultsTable, list[_Point]]()
"""One figure needs the points several times, and reading them takes milliseconds for each row."""


def varied_settings(ranking: Ranking) -> set[str]:
    """Return the settings that final values can be drawn against."""
    points = _points(ranking)
    pairs = {pair for point in points for pair in point.settings.items()}
    differing = {name for name, count in Counter(name for name, _ in pairs).items() if count > 1}
    recorded = {name for point in points for name in point.entry._record.varied}
    return (differing | recorded) - {"method", "mode"}


def is_setting_axis(ranking: Ranking, x: str | None) -> bool:
    """Return whether `x` names a varied setting, or several settings."""
    return x is not None and ("," in x or x in varied_settings(ranking))


def _points(ranking: Ranking) -> list[_Point]:
    if ranking.table not in _POINTS:
        _POINTS[ranking.table] = _read_points(ranking)
    return _POINTS[ranking.table]


def _read_points(ranking: Ranking) -> list[_Point]:
    first_runs = {named.run: named for named in ranking.named}
    entries = [entry for entry in ranking.table.entries if entry.runs]
    names = [given_name(first_runs[entry.runs[0]]) for entry in entries]
    counts = Counter(names)
    found: list[Values] = []
    for entry, name in zip(entries, names, strict=True):
        run = entry.runs[0]
        record = entry._record
        recorded = [*record.varied, *record.tuned]
        differences = first_runs[run].group.values
        values = {
            n: v for n, v in differences.items() if not any(is_within(n, r) for r in recorded)
        }
        if name == ONE_MACHINE:
            values = {n: text for n, text in values.items() if not needs_several_workers(n)}
        # A name that the user gave to a single row cannot be that of a line.
        method = name if counts[name] > 1 or run.description.is_script else run.description.label
        values = {"method": method} | values | record.varied | {"method": method, "mode": run.mode}
        found.append({n: without_replaced(n, text, record.tuned) for n, text in values.items()})
    return list(map(_Point, entries, found, inner_of_rows(entries, found)))


def against_setting(
    ranking: Ranking, rows: Sequence[Row], x: str, y: str | None = None
) -> tuple[list[Row], Lines]:
    """Return the runs that have the axes, each with its position and the name of its line."""
    points = _points(ranking)
    if "," in x:
        points, x = _with_shared_axis(points, x.split(","))
    axes = [x, y] if y else [x]
    points = [point for point in points if {*axes} <= {*point.settings}]
    if not points:
        raise ValueError(f"no run has both {x} and {y}; choose other axes")
    lines = lines_along(axes, [p.varied for p in points], [p.extra for p in points])
    short = ShortLists(text for point in lines.points for text in point.values())
    members: dict[str, list[str]] = {}  # The names of the rows, by the full name of their line.
    positions: dict[str, Values] = {}
    for point, values in zip(points, lines.points, strict=True):
        positions[point.entry.label] = {axis: short(values[axis]) for axis in axes}
        name = _line_name(values, lines)
        members.setdefault(short(name), []).append(point.entry.label)
    # Prefer what the rows' names have in common, since the user may have chosen them.
    names = [_common_parts(cells) or name for name, cells in members.items()]
    if len(set(names)) < len(names):
        names = list(members)
    by_cell: dict[str, Values] = {}
    for name, cells in zip(names, members.values(), strict=True):
        counts = Counter(repr(positions[cell]) for cell in cells)
        for cell in cells:  # Never average rows of two comparisons that share a position.
            is_alone = counts[repr(positions[cell])] == 1 or lines.scattered
            by_cell[cell] = positions[cell] | {"method": name if is_alone else cell}
    return [replace(row, values=by_cell[row.cell]) for row in rows if row.cell in by_cell], lines


def joining_setting(ranking: Ranking) -> str | None:
    """Return a number in which single runs differ, and against which they all form lines."""
    points = _points(ranking)
    if any(point.entry._record.request.metric for point in points):  # A comparison has named rows.
        return None
    for name in points[0].settings:
        numbers = parse_numbers([point.settings.get(name, "") for point in points])
        if len({*numbers}) > 1 and name != LR_SETTING:
            lines = lines_along([name], [p.varied for p in points], [p.extra for p in points])
            if lines.are_joined:
                return name
    return None


def _with_shared_axis(points: Sequence[_Point], names: Sequence[str]) -> tuple[list[_Point], str]:
    """Replace each point's own setting among `names` by one axis, whose name is returned too."""
    axis = " or ".join(dict.fromkeys(map(setting_label, names)))
    sources = sorted({point.entry._record.position[0] for point in points})
    unused = set(names)
    found: list[_Point] = []
    for point in points:
        entry = point.entry
        own = names
        if len(sources) == len(names):
            own = [names[sources.index(entry._record.position[0])]]
        values = {name: point.settings.get(name) or fixed_value(entry, name) for name in own}
        values = {n: text for n, text in values.items() if text and n not in entry._record.tuned}
        if len(values) > 1:
            raise ValueError(
                f"x has both {' and '.join(values)}, which are settings of {entry.label}; pass a "
                "list of sweeps or comparisons, and one setting for each"
            )
        unused -= values.keys()
        for name, text in values.items():
            varied, extra = (
                {n: without_replaced(n, v, [name]) for n, v in each.items() if n != name}
                for each in (point.varied, point.extra)
            )
            found.append(_Point(entry, varied | {axis: text}, extra))
    if unused:
        known = {name for point in points for name in point.settings} - {"method", "mode"}
        raise ValueError(
            f"x has {min(unused)!r:.200}, which is no setting of its runs; list one setting for "
            f"each input, in their order, from {join_names(sorted(known))}"
        )
    return found, axis


def _line_name(values: Values, lines: Lines) -> str:
    """Return the settings that tell a line from the others, or else its method."""
    names = [name for name in values if name not in lines.axes and values[name]]
    differing = [name for name in names if len({point[name] for point in lines.points}) > 1]
    name = ", ".join(legend_label(name, values[name]) for name in differing)
    return name or values.get("method", "")


def _common_parts(names: Sequence[str]) -> str:
    """Return the parts that all names have, or "" unless they start alike."""
    first, *others = map(_BETWEEN_PARTS.split, names)
    if any(parts[0] != first[0] for parts in others):
        return ""
    return ", ".join(part for part in first if all(part in parts for parts in others))
