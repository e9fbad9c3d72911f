"""Which settings of a sweep's rows are axes, name lines or follow from others."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

from ...grid.cell_names import Links, followers
from ...runs.naming import LR_SETTING, without_replaced
from ...util.long_lists import ShortLists
from ..ranking.design import NONE_REMAINS
from ..rows.lines import Lines, lines_along, parse_numbers, regrouped
from ..rows.provenance import Values
from .row import SEED, Group, Row, as_shown, grouped, swept_values
from .selection import Selection


@dataclass(frozen=True, kw_only=True)
class Layout:
    """Rows with the role of each setting. `Display` adds their text, tables and charts.

    Args:
        fixed: the settings that charts omit, since one value of each was chosen.
        links: the settings that change together. Only the first of each group is an axis.
        inner: for each cell, the settings inside its swept values that differ between cells.
        lines: how the rows were arranged against the axes of a chart, if they were.
        points: a name for each cell's point, if points may share a position and a line.
        short: shortens the values. It is that of the whole sweep, so a part keeps its numbers.
    """

    rows: Sequence[Row]
    selection: Selection = field(default_factory=Selection)
    fixed: Collection[str] = ()
    links: Links = ()
    inner: Mapping[str, Values] = field(default_factory=dict[str, Values])
    lines: Lines = field(default_factory=Lines)
    points: Mapping[str, str] = field(default_factory=dict[str, str])
    short: ShortLists = field(default_factory=ShortLists)

    @property
    def varied(self) -> list[str]:
        """The settings, without the seed, the tuned ones and those that follow another."""
        others = (SEED, *self.selection.tuned, *followers(self.links))
        return [name for name in self.rows[0].values if name not in others]

    def extra_of(self, row: Row) -> Values:
        """Return the settings of a row that are linked to others, or lie inside them."""
        inner = self.inner.get(row.cell, {})
        linked = {name: row.values[name] for name in followers(self.links)}
        return linked | {name: inner[name] for name in inner if name not in row.values}

    def free_extra_of(self, row: Row) -> Values:
        """Like `extra_of`, but without those that were selected with a tuned setting."""
        return {n: text for n, text in self.extra_of(row).items() if n not in self.selection.along}

    @property
    def extra(self) -> list[str]:
        """The names in the `free_extra_of` of any row."""
        return list(dict.fromkeys(name for row in self.rows for name in self.free_extra_of(row)))

    def regrouped(self, names: Sequence[str]) -> Self:
        """Return a layout in which these settings are `varied`, also if they were `extra`."""
        groups = [group for group in self.groups.values() if group.rows]
        lines = regrouped(names, *self._settings_of(groups))
        return self._arranged(groups, lines) if lines else self

    def against(self, x: str | None, y: str | None = None) -> Self:
        """Return the rows that have these axes, with the settings that name their lines."""
        axes = list(filter(None, [x, y]))
        if not (axes and self.extra and {*axes} <= {*self.varied, *self.extra}) or x == y:
            return self
        groups = [g for g in self.groups.values() if g.rows and self._has(g.rows[0], axes)]
        if not groups:
            raise ValueError(f"no run has both {x} and {y}; choose other axes")
        varied, extra = self._settings_of(groups)
        lines = lines_along(axes, varied, extra)
        layout = self if lines.points == varied else self._arranged(groups, lines)
        points = {row.cell: group.rows[0].cell for group in groups for row in group.rows}
        return replace(layout, lines=lines, points=points)

    def _has(self, row: Row, names: Sequence[str]) -> bool:
        return {*names} <= {*row.values, *self.extra_of(row)}

    def _settings_of(self, groups: Sequence[Group]) -> tuple[list[Values], list[Values]]:
        """Return the varied and the extra settings of each group."""
        firsts = as_shown([group.rows[0] for group in groups])
        names = self.varied
        varied = [{name: row.values[name] for name in names} for row in firsts]
        return varied, list(map(self.free_extra_of, firsts))

    def _arranged(self, groups: Sequence[Group], lines: Lines) -> Self:
        """Return a layout that varies the settings of `lines`, and links all others to them."""
        rows = [
            replace(row, values={**point, **row.values, **point})  # The axes come first.
            for point, group in zip(lines.points, groups, strict=True)
            for row in group.rows
        ]
        axis, *_ = shown = [*lines.points[0], SEED, *self.selection.tuned]
        link = [axis, *(name for name in rows[0].values if name not in shown)]
        selection = replace(self.selection, combinations=())
        return replace(self, rows=rows, links=[link], selection=selection)

    @cached_property
    def groups(self) -> dict[tuple[str, ...], Group]:
        """The rows of each combination of `varied`. There are none if `best` found no values."""
        empty = dict.fromkeys(self.selection.combinations, Group(rows=[]))
        return empty | grouped(self.rows, self.varied)

    @cached_property
    def shown(self) -> Sequence[Row]:
        """The rows as pivot tables and charts show them, where a tuned setting is no axis."""
        hidden = [*self.fixed, *followers(self.links)]
        if not (self.selection.tuned and self.varied):
            return self._shortened(as_shown(self.rows, hidden))
        rows: list[Row] = []
        seeds = next(group.rows for group in self.groups.values() if group.rows)
        for key, group in self.groups.items():  # A combination without a best value has failed.
            values = dict(zip(self.varied, key, strict=True))
            failed = [
                Row(cell="", values={**r.values, **values}, error=NONE_REMAINS) for r in seeds
            ]
            rows += group.rows or failed
        return self._shortened(as_shown(rows, [*self.selection.tuned, *hidden]))

    def _shortened(self, rows: Sequence[Row]) -> list[Row]:
        return [replace(r, values={n: self.short(r.values[n]) for n in r.values}) for r in rows]

    @cached_property
    def axis(self) -> str | None:
        """The first numeric setting, or else a linked one against which the points form lines."""
        if self.lines.axes:
            return self.lines.axes[0]
        for name in self._numeric_settings():
            if name in self.varied or (name != LR_SETTING and self.against(name).lines.are_joined):
                return name
        return None

    def _columns_of(self, key: tuple[str, ...]) -> Values:
        """Return all settings of a group, without the arguments that have their own columns."""
        values = dict(zip(self.varied, key, strict=True))
        for row in self.groups[key].rows[:1]:
            values |= {name: row.values[name] for name in self.selection.tuned} | self.extra_of(row)
        names = [*values, *self.selection.tuned]
        return {n: self.short(without_replaced(n, text, names)) for n, text in values.items()}

    def _numeric_settings(self) -> list[str]:
        """Return the swept settings that have several numbers, and then the linked ones."""
        swept = swept_values(self.rows)
        linked = {name: swept[name] for name in self.extra if name in swept}
        return [
            name
            for name, values in (swept_values(self.shown) | linked).items()
            if name != SEED and len(values) > 1 and parse_numbers(values)
        ]
