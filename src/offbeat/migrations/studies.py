"""Study files, the directories that studies run in, and their results.

A step gets the file, the directory's marker, or results.json.
"""

from __future__ import annotations

from typing import Any

from .format import Format


def _add_rules(marker: dict[str, Any]) -> None:
    """Release 0.2.0 left the marker empty, and 0.3.0 wrote only its format."""
    marker.setdefault("data_version", 2)
    marker.setdefault("counts", "begun")
    marker["backward"] = 0.0  # Up to release 0.19, all-reduce did not overlap by default.


def _add_evaluation_rule(marker: dict[str, Any]) -> None:
    """Releases up to 0.21 evaluated all workers at one moment."""
    marker["evaluate_in_step"] = False


def _add_choices(results: dict[str, Any]) -> None:
    """Results up to release 0.19 have no design file. `studies/catalog/earlier` has theirs."""
    results["choices"] = None
    results.setdefault("directions", {})  # Releases up to 0.16 did not use them.


def marker_of(content: Any) -> dict[str, Any]:
    """Return the mapping that the content of a directory's marker stands for."""
    return content if isinstance(content, dict) else {"data_version": 1}


STUDY = Format(version=1)
STUDY_DIRECTORY = Format(version=3, steps={2: _add_rules, 3: _add_evaluation_rule})
STUDY_RESULTS = Format(version=2, steps={2: _add_choices})
