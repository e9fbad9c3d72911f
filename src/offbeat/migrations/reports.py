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


ANALYSIS = Format(version=2, steps={2: _add_groups})
EXHIBITS = Format(version=1)
HOGWILD = Format(version=1)
