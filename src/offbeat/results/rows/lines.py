"""Decide which points form a line against a setting, and whether they may be joined.

A *point* is a set of runs that differ only in their seed. For SGD and Adam at three batch sizes
with scaled learning rates, the optimizers are the lines. The rate follows from the batch size and
the line, and since it only rises, the points are joined.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from ...runs.naming import setting_label, without_replaced
from ...util.notices import join_names
from .provenance import Values

_MAX_LONE_POINTS = 8
"""The most values of a setting that get their own colors, if each line has only one point."""


@dataclass(frozen=True)
class Lines:
    """Points that are arranged against one or two settings, the axes.

    Args:
        points: for each point, its values of the `axes` and of the settings that name its line.
        changing: the other settings that differ along some line.
        scattered: those of them that do not only rise or only fall, so that no points are joined.
    """

    axes: Sequence[str] = ()
    points: Sequence[Values] = ()
    changing: Sequence[str] = ()
    scattered: Sequence[str] = ()

    @property
    def has_ties(self) -> bool:
        """Whether two points of one line have the same position."""
        return _count(self.points, _names(self.points)) < len(self.points)

    @property
    def are_joined(self) -> bool:
        """Whether the points may be joined, and an average line has at least two."""
        names = [name for name in _names(self.points) if name not in self.axes]
        return not self.scattered and 2 * _count(self.points, names) <= len(self.points)

    @property
    def is_sparse(self) -> bool:
        """Whether a table over both axes would be at least half empty."""
        cells = math.prod(_count(self.points, [axis]) for axis in self.axes)
        return len(self.axes) > 1 and 2 * _count(self.points, self.axes) <= cells

    @property
    def note(self) -> str:
        """The sentence of a caption that names the `changing` settings, or ""."""
        names = join_names(map(setting_label, self.changing))
        return names and f"The points also differ in {names}."


def lines_along(axes: Sequence[str], varied: Sequence[Values], extra: Sequence[Values]) -> Lines:
    """Arrange points against the `axes`. A value that a point lacks is "".

    Args:
        varied: the settings that define each point.
        extra: those that are linked to them or lie inside them. Such a setting names a line only
            if `varied` does not tell the lines apart.
    """
    points = [own | more | own for own, more in zip(varied, extra, strict=True)]
    defining = _names(varied)
    inside = [n for n in _names(extra) if n not in (*axes, *defining) and _is_inside(n, axes)]
    others = [name for name in _names(points) if name not in (*axes, *inside)]
    freed = _freed_arguments(points, axes, inside, others)
    others += freed
    # Separate a class from its arguments, as "SGD(lr=0.1)" into "SGD" and its learning rate.
    plain = _without(points, [*axes, *others])
    kept = list(others)
    for name in _most_values_first(plain, others):
        rest = [each for each in kept if each != name]
        is_implied = _count(plain, [*axes, *rest]) == _count(plain, [*axes, *kept])
        if is_implied and parse_numbers([point[name] for point in plain if point.get(name)]):
            kept = rest
    if _count(plain, kept) == len(plain) and _count(plain, axes) > 1:
        kept = [name for name in kept if _count(plain, [name]) <= _MAX_LONE_POINTS]
    lines = _grouped(plain, kept)
    changing = [name for name in others if any(_count(line, [name]) > 1 for line in lines)]
    scattered = [n for n in changing if not all(_is_monotonic(line, axes, n) for line in lines)]
    shown = _without(points, [*axes, *changing, *freed])
    names = [name for name in defining if name not in (*axes, *changing)]
    for name in kept:
        if _count(shown, [*names, name]) > _count(shown, names):
            names.append(name)
    arranged = [{name: point.get(name, "") for name in (*axes, *names)} for point in shown]
    return Lines(axes, arranged, changing, scattered)


def regrouped(
    names: Sequence[str], varied: Sequence[Values], extra: Sequence[Values]
) -> Lines | None:
    """Like `lines_along`, but return None if `varied` already has these settings as they are."""
    if not any(extra):
        return None
    lines = lines_along(names, varied, extra)
    is_same = {*names} <= {*_names(varied)} and _count(lines.points, names) == _count(varied, names)
    return None if is_same else lines


def parse_numbers(texts: Sequence[str]) -> list[float]:
    """Parse the texts if all are finite numbers, and otherwise return []."""
    with suppress(ValueError):
        numbers = list(map(float, texts))
        return numbers if all(map(math.isfinite, numbers)) else []
    return []


def _freed_arguments(
    points: Sequence[Values], axes: Sequence[str], inside: Sequence[str], others: Sequence[str]
) -> list[str]:
    """Return the arguments of an axis that follow from its class and the `others`.

    Without a learning rate that is scaled by the batch size, six optimizers may be only two.
    """
    freed: list[str] = []
    for name in _most_values_first(points, inside):
        if _count(_without(points, [*freed, name]), [*axes, *others]) == len(points):
            freed.append(name)
    plain = _without(points, freed)
    is_shorter = any(1 < _count(plain, [axis]) < _count(points, [axis]) for axis in axes)
    return freed if is_shorter else []


def _is_monotonic(line: Sequence[Values], axes: Sequence[str], name: str) -> bool:
    """Return whether a setting only rises or only falls along a line. Categories have no order."""
    if _count(line, [name]) == 1:
        return True
    if _count(line, axes) < len(line):
        return False
    positions = parse_numbers([point.get(axes[0], "") for point in line])
    values = parse_numbers([point.get(name, "") for point in line])
    if not (positions and values):
        return False
    steps = [b - a for (_, a), (_, b) in pairwise(sorted(zip(positions, values, strict=True)))]
    return min(steps) >= 0 or max(steps) <= 0


def _most_values_first(points: Sequence[Values], names: Sequence[str]) -> list[str]:
    """Among settings with equally many values, the last comes first."""
    return sorted(names, key=lambda name: _count(points, [name]))[::-1]


def _is_inside(name: str, owners: Iterable[str]) -> bool:
    return any(name.startswith(f"{owner}.") for owner in owners)


def _names(points: Iterable[Values]) -> list[str]:
    return list(dict.fromkeys(name for point in points for name in point))


def _without(points: Iterable[Values], arguments: Collection[str]) -> list[Values]:
    return [{n: without_replaced(n, text, arguments) for n, text in p.items()} for p in points]


def _grouped(points: Iterable[Values], names: Sequence[str]) -> list[list[Values]]:
    groups: dict[tuple[str, ...], list[Values]] = {}
    for point in points:
        groups.setdefault(tuple(point.get(name, "") for name in names), []).append(point)
    return list(groups.values())


def _count(points: Iterable[Values], names: Sequence[str]) -> int:
    """Return the number of distinct combinations of these settings."""
    return len(_grouped(points, names))
