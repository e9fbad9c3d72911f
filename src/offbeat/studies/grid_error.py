"""How much a comparison of separately tuned points may depend on the values that were tried.

A grid leaves each point some way from its best learning rate, and more seeds only measure that luck
more precisely. A point's *step* is what the next lower learning rate changes in its tuning trials.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ..util.labels import label
from .cells import Planner
from .formatting import format_difference
from .grid import describe_point
from .schema import Point, Study
from .tuning import Search

AT_THESE_RATES = "at these learning rates"


@dataclass(frozen=True)
class GridError:
    """What the tuning adds to the uncertainty of a comparison.

    Args:
        size: the `tuning_error` for `effects.estimate`.
        lacks_step: whether `size` omits a point, because its step is unknown.
        caveat: the largest step, and how to make it smaller.
    """

    size: float = 0.0
    lacks_step: bool = False
    caveat: str = ""


def grid_error(
    study: Study,
    searches: Sequence[Search],
    group: Sequence[tuple[str, Point]],
    measure: str,
    factors: Sequence[float] = (1, 1),
) -> GridError:
    """Return the error of a difference between points, each multiplied by one of `factors`.

    A trend has no factors. Points that share a search also share their luck, and have no error.
    """
    used = [_search_of(study, searches, part, point) for part, point in group]
    if len({id(search) for search in used if search}) < 2:
        return GridError()
    steps: list[tuple[float, str]] = []
    for (part, _), search, factor in zip(group, used, factors, strict=False):
        assert search is not None  # Only a trend has more than two points.
        tuned_for = study.measure(search.part, search.tuning.by).value
        if study.measure(part, measure).value == tuned_for and (step := search.step()):
            lower, change = step
            steps.append((factor * change, _caveat(study, search, lower, change)))
    if not steps:
        return GridError(lacks_step=True)
    return GridError(math.hypot(*(size for size, _ in steps)), len(steps) < 2, max(steps)[1])


def _search_of(study: Study, searches: Sequence[Search], part: str, point: Point) -> Search | None:
    """Return the search that tuned a point, or else the one whose values it reuses."""
    for name, target in filter(None, [(part, point), Planner(study).reuse_source(part, point)]):
        for search in searches:
            if search.part == name and target in search.targets:
                return search
    return None


def _caveat(study: Study, search: Search, lower: float, change: float) -> str:
    measure = study.measure(search.part, search.tuning.by)
    tuned = describe_point(study, search.point) or search.part
    rates = f"{study.label(search.rate)} {label(search.selected[search.rate])} to {label(lower)}"
    is_grid = not (search.samples or search.coordinates)
    remedy = "raise tune.refine" if is_grid else "tune over finer values"
    return (
        f"a finer grid could undo this ({remedy}), since the step from {rates} changes the "
        f"validation score of {tuned} by {format_difference(change, measure.unit)}"
    )
