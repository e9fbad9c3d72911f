"""Expand a part of a study into its grid points, and select among them.

A point has one value per axis. A selector, such as `{arm: ASGD, workers: max}`, is how claims and
figures in the study file refer to points.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable

from ..util.labels import label
from .schema import Part, Point, Selector, Study, StudyError, as_list, unknown

MAX_POINTS = 100_000


class NoMatch(StudyError):
    """Raised when a selector names values that the grid does not have at this scale."""


def short_name(name: str) -> str:
    """Return the last component of a dotted name, such as "lr" for "optimizer.lr"."""
    return name.rpartition(".")[2]


def axis_of(part: Part, name: str) -> str | None:
    """Return the axis with this full or short name, if any."""
    return (
        name if name in part.axes else next((a for a in part.axes if short_name(a) == name), None)
    )


def require_axis(part: Part, name: str) -> str:
    """Like `axis_of`, but raises StudyError if there is no such axis."""
    if (axis := axis_of(part, name)) is None:
        raise unknown("axis", name, part.axes)
    return axis


def allowed_values(part: Part, selector: Selector) -> dict[str, list[object]]:
    """Return the values that a selector allows, keyed by full axis name."""
    allowed: dict[str, list[object]] = {}
    for name, wanted in selector.items():
        if name != "part":
            axis = require_axis(part, name)
            values = list(part.axes[axis])
            numeric = all(isinstance(value, int | float) for value in values)
            extremes = {"min": min(values), "max": max(values)} if numeric else {}
            allowed[axis] = [extremes.get(str(value), value) for value in as_list(wanted)]
    return allowed


def _matches(point: Point, allowed: dict[str, list[object]]) -> bool:
    return all(point[axis] in values for axis, values in allowed.items())


def points(part: Part) -> list[Point]:
    """Return the combinations of axis values that are not excluded."""
    axes = part.axes
    if (count := math.prod(map(len, axes.values()))) > MAX_POINTS:
        raise StudyError(f"the grid has {count:,} points; the limit is {MAX_POINTS:,}")
    excluded = [allowed_values(part, selector) for selector in part.exclude]
    grid = (dict(zip(axes, values, strict=True)) for values in itertools.product(*axes.values()))
    return [point for point in grid if not any(_matches(point, e) for e in excluded)]


def select(study: Study, selector: Selector, near: Point | None = None) -> list[Point]:
    """Return the points that match a selector, and match `near` on the axes that it omits."""
    part = study.parts[study.part_of(selector)]
    allowed = {axis: [value] for axis, value in (near or {}).items() if axis in part.axes}
    allowed |= allowed_values(part, selector)
    for axis, values in allowed.items():
        for value in values:
            if value not in list(part.axes[axis]):
                raise NoMatch(str(unknown(axis, value, part.axes[axis])))
    if matching := [point for point in points(part) if _matches(point, allowed)]:
        return matching
    raise NoMatch(f"every point that matches {label(allowed)} is excluded")


def select_one(study: Study, selector: Selector, near: Point | None = None) -> Point:
    """Like `select`, but requires exactly one match."""
    matching = select(study, selector, near)
    if len(matching) > 1:
        missing = " and ".join(varying(matching))
        raise StudyError(f"{label(selector)} matches {len(matching)} points; specify one {missing}")
    return matching[0]


def varying(group: list[Point]) -> list[str]:
    """Return the axes on which the points differ."""
    return [axis for axis in group[0] if len({point[axis] for point in group}) > 1]


def describe_point(study: Study, point: Point, axes: Iterable[str] | None = None) -> str:
    """Format a point for readers, as in "ASGD, workers 8"."""
    values = ((axis, point[axis]) for axis in (point if axes is None else axes))
    return ", ".join(v if isinstance(v, str) else f"{study.label(a)} {label(v)}" for a, v in values)
