"""Name the cells of a sweep, and find those that belong to its latest call."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from ..experiments.runs import run_directories
from .manifest import read_flat
from .storage import CELLS_FOLDER

MANIFEST = "sweep.yaml"
MAX_NAME_LENGTH = 150
"""The maximum length of a cell's directory name. File systems allow 255 characters."""


def cell_name(values: Mapping[str, str]) -> str:
    """Return a name for a cell's directory, such as "cluster.workers=4,seed=0"."""
    text = ",".join(f"{name}={value}" for name, value in values.items())
    # Replace unsafe characters by "-", and then drop any "-" that ends a value.
    safe = re.sub(r"[^\w.=,+-]+", "-", text)
    return re.sub(r"-+(?=,|$)", "", safe).strip("-.")[:MAX_NAME_LENGTH]


def distinct_names(names: Iterable[str]) -> list[str]:
    """Add a suffix such as "-2" to any name that repeats, ignoring case."""
    by_lowercase: dict[str, str] = {}
    for wanted in names:
        name, k = wanted, 2
        while name.lower() in by_lowercase:
            name, k = f"{wanted}-{k}", k + 1
        by_lowercase[name.lower()] = name
    return list(by_lowercase.values())


def saved_values(directory: Path) -> dict[str, list[str]]:
    """Return the values of each swept setting in a directory's manifest."""
    flat = read_flat(directory / MANIFEST)
    over = {key.removeprefix("over."): flat[key] for key in flat if key.startswith("over.")}
    if not all(isinstance(values, list) and values for values in over.values()):
        raise ValueError(f"cannot read {directory / MANIFEST}: expected lists of swept values")
    return over


def current_cells(directory: Path) -> list[str]:
    """Return the names of the cells that a sweep's manifest lists, in the sweep's order."""
    over = saved_values(directory)
    combinations = itertools.product(*over.values())
    return distinct_names(cell_name(dict(zip(over, row, strict=True))) for row in combinations)


def current_runs(folder: Path) -> list[Path]:
    """Like `run_directories`, but for a sweep or its `cells` folder, follow `current_cells`."""
    saved = run_directories(folder)
    with suppress(ValueError):  # It is no sweep, or its manifest is damaged.
        names = current_cells(folder.parent if folder.name == CELLS_FOLDER else folder)
        by_name = {path.name: path for path in saved}
        return [by_name[name] for name in names if name in by_name] or saved
    return saved
