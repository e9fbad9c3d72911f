"""The saved results of `analyze`, of `offbeat hogwild`, and the charts and tables of a report.

A step gets the contents of the JSON file, or for `HOGWILD` one of its outcomes.
"""

from __future__ import annotations

from typing import Any

from .format import Format


def _add_groups(analysis: dict[str, Any]) -> None:
    analysis.setdefault("setup", "")
    analysis.setdefault("baseline", None)
    for member in analysis.setdefault("members", {}).values():
        member.setdefault("final", {})
        member.setdefault("metrics", None)


def _mark_divergence(exhibits: dict[str, Any]) -> None:
    """Up to release 0.19, only a mark's note said that a seed had diverged."""
    panels = [panel for chart in exhibits["charts"].values() for panel in chart["panels"]]
    for mark in (mark for panel in panels for each in panel["series"] for mark in each["marks"]):
        mark["has_diverged"] = mark.get("note", "").endswith("div.")


ANALYSIS = Format(version=2, steps={2: _add_groups})
EXHIBITS = Format(version=2, steps={2: _mark_divergence})
HOGWILD = Format(version=1)
