"""Keep the points that Optuna sampled, since another version of it proposes others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from ...grid.search import Range, Values, listed_or_bounds
from ...results.ranking.results import Entry
from ...results.reading.comparison_files import entries_from_tables
from ...results.rows.settings import settings_as_text
from ..tuning.search import RateSearch
from ..tuning.tasks import Plan


def keep_sampled_points(plan: Plan, searches: Mapping[str, RateSearch]) -> None:
    """Let each search that has finished in the plan's open directory repeat its points.

    They are copied from the tables to the manifest, as a call may leave a row out of the tables.
    """
    if plan.directory is None or not plan.manifest or plan.manifest["tune"] != "optuna":
        return
    shown: dict[str, Entry] = {}
    with suppress(ValueError):  # The tables are damaged.
        entries = entries_from_tables(plan.directory).values()
        shown = {entry.key or entry.label: entry for entry in entries}
    plan.manifest["rows"] = [dict(row) for row in plan.manifest["rows"]]
    for row in plan.manifest["rows"]:
        entry = shown.get(row["name"])
        if entry and entry.rate is not None:
            trials = (each for each in entry.trials if each.seed == plan.tuning_seeds.trials[0])
            row["sampled"] = [{"rate": each.rate, **dict(each.settings)} for each in trials]
        search = searches.get(row["name"])
        if search and len(row.get("sampled", ())) == search.size:
            search.points = [_values_of(point, search.space) for point in row["sampled"]]


def _values_of(point: Mapping[str, Any], space: Mapping[str, Any]) -> Values:
    """Return the values that a point has as text."""
    return {
        name: point[name] if name == "rate" else _named(name, point[name], values)
        for name, values in space.items()
    }


def _named(name: str, text: str, values: Sequence[Any] | Range) -> Any:
    known = {settings_as_text(((name, value),))[name]: value for value in listed_or_bounds(values)}
    if isinstance(values, Range) and text not in known:
        return type(values.low)(text)
    return known[text]
