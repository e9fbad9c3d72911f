"""Tell the runs that `evaluate_in_step` affects, so that both rules are not mixed unseen."""

from __future__ import annotations

from collections.abc import Sequence

from ..experiments.config_diff import IN_STEP_SETTING
from ..experiments.description import _builtin
from .outcome import History


def is_in_step(run: History) -> bool | None:
    """Return a run's rule, or None if it had no effect. It may have had on a user's own method."""
    description = run.description
    has_own_models = not description.servers and description.family != "all-reduce"
    if run.mode != "simulated" or description.workers == 1 or not has_own_models:
        return None
    if not getattr(_builtin(description.config["method"]), "synchronous", True):
        return None
    return description.config.get(IN_STEP_SETTING) is not False


def mixed_evaluation_notes(runs: Sequence[History]) -> list[str]:
    """Return a note if the curves of some runs follow the earlier rule, and others do not."""
    rules = list(map(is_in_step, runs))
    if not {True, False} <= {*rules}:
        return []
    return [
        f"{IN_STEP_SETTING} is false in {rules.count(False)} of the runs, as in earlier releases, "
        "which can raise their consensus and shorten their times to a target"
    ]
