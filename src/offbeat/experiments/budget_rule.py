"""Continue saved work by its own `budget.counts`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..core.method import Method
from ..migrations.configs import is_saved
from ..util.notices import say_once
from .config_diff import COUNTS_SETTING
from .experiment import Experiment, finishes_gradients
from .parsing.config_file import Config


def saved_rule(config: Mapping[str, Any]) -> str:
    """Return the `budget.counts` of a saved experiment. A script's job has no budget."""
    return (config.get("budget") or {}).get("counts") or "completed"


def with_rule(experiment: Experiment, saved: str, source: object) -> Experiment:
    """Return the experiment with the rule of the work in `source`, which it continues.

    Raises:
        ValueError: if the experiment asks for the other rule, and that could change its run.
    """
    requested = experiment.budget.counts
    if (requested or "completed") == saved:
        return experiment
    if _may_depend_on_rule(experiment):
        require_rule(requested, saved, source)
        if saved == "begun":
            say_rule_is_kept()
    return replace(experiment, budget=replace(experiment.budget, counts=saved))


def require_rule(requested: str | None, saved: str, source: object) -> None:
    """Raise ValueError if an explicit rule contradicts the saved one."""
    if requested not in (None, saved):
        raise ValueError(
            f"budget.counts is {requested}, but the runs in {source} count {saved!s:.200} "
            "gradients; omit it to continue them, or choose another directory"
        )


def say_rule_is_kept() -> None:
    say_once(
        "keeping the saved budget.counts=begun, so asynchronous runs end with the slowest "
        "workers' stale gradients; to drop those, set budget.counts=completed in a new directory"
    )


def say_rule_of_files(
    experiment: Experiment, files: Sequence[Config], methods: Sequence[Method] = ()
) -> None:
    """Say if a saved config has set the rule "begun" for the experiment's method, or `methods`."""
    saved_rules = map(saved_rule, filter(is_saved, files))
    is_kept = experiment.budget.counts == "begun" and "begun" in saved_rules
    if is_kept and not all(map(finishes_gradients, methods or [experiment.method])):
        say_rule_is_kept()


def say_inherited_rule(experiments: Iterable[Experiment], given: Mapping[str, Any]) -> None:
    """Say if new runs take the rule "begun" from an earlier experiment.

    `given` has the settings that the call sets or varies.
    """
    if given.get("budget") is None and given.get(COUNTS_SETTING) is None:
        begun = (each for each in experiments if each.budget.counts == "begun")
        if any(map(_may_depend_on_rule, begun)):
            say_rule_is_kept()


def _may_depend_on_rule(experiment: Experiment) -> bool:
    """Like `depends_on_rule`, before the run."""
    has_samples = experiment.budget.samples is not None or experiment.budget.epochs is not None
    must_finish = finishes_gradients(experiment.method)
    return has_samples and experiment.cluster.workers > 1 and not must_finish
