"""Read the settings of a sweep that change together: a tuple of names with a list of tuples."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from ..grid.cell_names import Links
from ..results.sweeps.row import SEED
from ..util.arguments import quoted


def split_links(over: Mapping[Any, Any]) -> tuple[dict[str, Any], Links]:
    """Return the values of each single setting, and the settings that are linked.

    Raises:
        ValueError: if a setting is given twice, or a link is invalid.
    """
    values: dict[str, Any] = {}
    for key, listed in over.items():
        for name, column in _columns(key, listed) if isinstance(key, tuple) else [(key, listed)]:
            if not isinstance(name, str):
                raise ValueError(f"over has the key {quoted(key)}; name settings, as in 'delay'")
            if name in values:
                raise ValueError(f"over has {name} twice; remove one of them")
            values[name] = column
    return values, [list(key) for key in over if isinstance(key, tuple) and len(key) > 1]


def _columns(names: tuple[Any, ...], rows: Any) -> list[tuple[Any, list[Any]]]:
    def has_all_values(row: object) -> bool:
        return isinstance(row, tuple | list) and len(row) == len(names)

    if SEED in names:
        raise ValueError("seed cannot be linked, since results are averaged over it; list it alone")
    if not (names and isinstance(rows, Collection) and all(map(has_all_values, rows))):
        raise ValueError(
            f"the values of {names} are {quoted(rows)}; pass a list of tuples, each with one "
            "value per setting"
        )
    return [(name, [row[k] for row in rows]) for k, name in enumerate(names)]
