"""Choose the `budget.counts` of a study's runs. A study directory keeps its first one."""

from __future__ import annotations

import os
from pathlib import Path

from ..experiments.budget_rule import require_rule, say_rule_is_kept
from ..experiments.config_diff import COUNTS_SETTING
from .schema import CATALOG, Study, StudyError
from .store import MARKER_FILE, directory_settings

PUBLISHED_AS_COMPLETED = ("compensation", "one-pass", "regularization", "schedules", "stragglers")
"""The included results of all other built-in studies count begun gradients."""


def rule_of(study: Study, directory: Path, default: str | None = None) -> str:
    """Return the rule of the study's runs in `directory`. `default` is for a new one.

    Raises:
        StudyError: if the study asks for another rule than the directory has.
    """
    requested = (study.settings | study.overrides).get(COUNTS_SETTING)
    requested = requested if requested in ("begun", "completed") else None  # Not a placeholder.
    wanted = requested or default or _default_rule(study)
    if not os.path.isfile(directory / MARKER_FILE):
        return wanted
    saved = directory_settings(directory).get(COUNTS_SETTING, "completed")
    try:
        require_rule(requested, saved, directory)
    except ValueError as error:
        raise StudyError(str(error)) from error
    if saved == "begun" and wanted != saved:
        say_rule_is_kept()
    return saved


def _default_rule(study: Study) -> str:
    """Return the rule of a built-in study's included results, if it has its own problem."""
    is_published = study.path.parent == CATALOG and "problem" not in study.overrides
    return "begun" if is_published and study.name not in PUBLISHED_AS_COMPLETED else "completed"
