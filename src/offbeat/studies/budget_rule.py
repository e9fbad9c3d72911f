"""Choose the `budget.counts` and `evaluate_in_step` of a study. A directory keeps its first."""

from __future__ import annotations

import os
from pathlib import Path

from ..experiments.budget_rule import require_rule, say_rule_is_kept
from ..experiments.config_diff import COUNTS_SETTING, IN_STEP_SETTING
from .schema import CATALOG, Study, StudyError
from .store import MARKER_FILE, directory_settings, read_marker

PUBLISHED_AS_COMPLETED = ("compensation", "one-pass", "regularization", "schedules", "stragglers")
"""The included results of all other built-in studies count begun gradients."""
PUBLISHED_IN_STEP = ("topology",)
"""The included results of all other built-in studies evaluated their workers at one moment."""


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


def is_in_step(study: Study, directory: Path) -> bool:
    """Return the default of `evaluate_in_step` for the study's runs in `directory`."""
    default = not _is_published(study) or study.name in PUBLISHED_IN_STEP
    return read_marker(directory).get(IN_STEP_SETTING, default)


def _default_rule(study: Study) -> str:
    is_begun = _is_published(study) and study.name not in PUBLISHED_AS_COMPLETED
    return "begun" if is_begun else "completed"


def _is_published(study: Study) -> bool:
    """Return whether a study is built in and has its own problem, as in its included results."""
    return study.path.parent == CATALOG and "problem" not in study.overrides
