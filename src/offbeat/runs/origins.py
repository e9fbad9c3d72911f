"""The row of a sweep or comparison that a run in memory belongs to.

Settings do not tell two `Split`s or closures apart, but the values of their rows do.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import NamedTuple


class Origin(NamedTuple):
    source: Hashable = None
    """Identifies the sweep or comparison. Another one may spell the same values differently."""
    position: int = 0
    values: Mapping[str, str] = {}
    """The varied settings as text, without the seed."""


def origin_of(run: object) -> Origin:
    return getattr(run, "_origin", Origin())


def set_origin(run: object, origin: Origin | None) -> None:
    if origin is not None:
        vars(run)["_origin"] = origin


def cell_origins(directory: Path, cells: Mapping[str, Mapping[str, str]]) -> dict[str, Origin]:
    """Return the origin of each of a sweep's cells, given their values by name and in order."""
    source, rows, origins = directory.resolve(), dict[str, Origin](), dict[str, Origin]()
    for cell, swept in cells.items():
        values = {name: text for name, text in swept.items() if name != "seed"}
        origins[cell] = rows.setdefault(repr(values), Origin(source, len(rows), values))
    return origins
