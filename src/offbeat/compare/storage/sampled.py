"""Remember the points that Optuna sampled, since another version of it proposes others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...grid.key import Key
from ...grid.search import Range, Values, listed_or_bounds
from ...migrations.store import row_keys
from ...results.reading.comparison_files import entries_from_tables
from ...results.rows.settings import settings_as_text

Points = list[dict[str, Any]]
"""Each has a learning rate, and any other values as text."""
_SEARCH_KEYS = ("over", "trials", "target", "tuning_seeds", "sampler_seed")


def search_name(row: Key, rates: Sequence[float], manifest: Mapping[str, Any]) -> str:
    """Return a digest of all that decides a row's points. `row` is the key of one of its trials."""
    search = [list(rates), *(manifest.get(name) for name in _SEARCH_KEYS)]
    return Key("search", row.settings, {**row.inputs, "point": search}).digest


def as_points(sampled: Sequence[Values]) -> Points:
    return [{**settings_as_text(tuple(each.items())), "rate": each["rate"]} for each in sampled]


def as_values(points: Points, space: Mapping[str, Any]) -> list[Values]:
    """Invert `as_points`."""
    return [
        {
            name: each[name] if name == "rate" else _named(name, each[name], space[name])
            for name in space
        }
        for each in points
    ]


def _named(name: str, text: str, values: Sequence[Any] | Range) -> Any:
    known = {settings_as_text(((name, value),))[name]: value for value in listed_or_bounds(values)}
    if isinstance(values, Range) and text not in known:
        return type(values.low)(text)
    return known[text]


def earlier_points(directory: Path, manifest: dict[str, Any]) -> dict[str, Points]:
    """Return the points of an earlier release, which had those of its latest call in its tables."""
    points = {row["name"]: row.get("sampled") for row in manifest["rows"]}
    with suppress(ValueError):  # The tables are damaged.
        for entry in (e for e in entries_from_tables(directory).values() if e.rate is not None):
            trials = (each for each in entry.trials if each.seed == manifest["tuning_seeds"][0])
            points[entry.key or entry.label] = [
                {"rate": t.rate, **dict(t.settings)} for t in trials
            ]
    keys = row_keys(manifest)
    return {
        search_name(Key("trial", *keys[row["name"]]), row["rates"], manifest): sampled
        for row in manifest["rows"]
        if (sampled := points[row["name"]])
    }
