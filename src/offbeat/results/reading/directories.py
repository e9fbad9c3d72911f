"""Decide what kind of result a directory holds."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from ...charts.model import EXHIBITS_FILE
from ...grid.cell_names import COMPARISON_MANIFEST, MANIFEST

DirectoryKind = Literal["sweep", "figures", "study", "comparison", "analysis", "hogwild"]
_MARKERS: dict[str, DirectoryKind] = {
    MANIFEST: "sweep",
    EXHIBITS_FILE: "figures",  # A finished study has this file too.
    ".study": "study",
    COMPARISON_MANIFEST: "comparison",
    "comparison.csv": "comparison",
    "analysis.json": "analysis",
    "hogwild.json": "hogwild",
    "summary.csv": "comparison",  # A comparison of a user's script has no other table.
}
"""The files that identify a directory. The first one that exists decides."""


def directory_kind(source: object) -> DirectoryKind | None:
    """Return the kind of a directory, or None if it has only runs or `source` is not a path."""
    if not isinstance(source, Path | str):
        return None
    return next((kind for name, kind in _MARKERS.items() if Path(source, name).is_file()), None)
