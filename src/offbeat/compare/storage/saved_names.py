"""Find the saved rows of a comparison that has gained, lost or reordered varied settings.

A row is named after the settings of the call that added it. Its trials and runs keep that name.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ...experiments.serialization import to_config
from ...grid.manifest import Settings, changed_config
from ...grid.value_names import are_plain
from ...results.rows.settings import Candidate
from ...runs.naming import LR_SETTING
from .growth import SavedRow


def with_saved_names(rows: Mapping[str, Candidate], saved: Settings) -> dict[str, Candidate]:
    """Give each row that the `saved` manifest lacks the name of one with equal settings, if any."""
    known: dict[str, SavedRow] = {row["name"]: row for row in saved.get("rows", ())}
    unused = [name for name in known if name not in rows]

    def saved_name(name: str, row: Candidate) -> str:
        for other in unused:
            if _adds_plain_values(name, other, row) and _is_equal(known[other], row, saved):
                unused.remove(other)
                return other
        return name

    return {name if name in known else saved_name(name, row): row for name, row in rows.items()}


def _adds_plain_values(name: str, other: str, row: Candidate) -> bool:
    """Return whether two names differ only in that one has further values, without data or code."""
    ours = set(name.split(", "))
    theirs = set(other.split(", "))
    has_label = f"{other}, ".startswith(f"{row.label}, ")
    return has_label and (ours <= theirs or theirs <= ours) and are_plain(ours ^ theirs)


def _is_equal(saved: SavedRow, row: Candidate, manifest: Settings) -> bool:
    free = ["seed", "evaluate_on", *(setting for setting, _ in manifest.get("over", ()))]
    if "selection" in saved:
        free += saved["selection"][2]
    if saved["rates"] or "selection" in saved:
        free.append(LR_SETTING)
    before = {"problem": manifest["experiment"]["problem"], **saved["experiment"]}
    return not changed_config(before, to_config(replace(row.experiment, method=row.method)), free)
