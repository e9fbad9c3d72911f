"""Continue saved work by its own `budget.counts`, and show runs of both rules together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..core.method import Method
from ..util.notices import say_once
from .config_diff import COUNTS_SETTING
from .description import _builtin
from .experiment import Experiment, finishes_gradients
from .outcome import History
from .parsing.config_file import Config, is_saved_without_rule


def saved_rule(config: Mapping[str, Any]) -> str:
    """Return the `budget.counts` of a saved experiment."""
    budget = config.get("budget")
    return budget.get("counts", "begun") if isinstance(budget, dict) else "begun"


def with_rule(experiment: Experiment, saved: str, source: object) -> Experiment:
    """Return the experiment with the rule of the work in `source`, which it continues.

    Raises:
        ValueError: if the experiment asks for the other rule.
    """
    require_rule(experiment.budget.counts, saved, source)
    if saved != "begun" or experiment.budget.counts is not None:
        return experiment
    if experiment.drops_gradients:
        say_rule_is_kept()
    return replace(experiment, budget=replace(experiment.budget, counts="begun"))


def require_rule(requested: str | None, saved: str, source: object) -> None:
    """Raise ValueError if an explicit rule contradicts the saved one."""
    if requested not in (None, saved):
        raise ValueError(
            f"budget.counts is {requested}, but the runs in {source} count {saved!s:.200} "
            "gradients; omit it to continue them, or choose another directory"
        )


def varies_rule(experiments: Sequence[Experiment], varied: Mapping[str, str]) -> bool:
    """Return whether the runs of a sweep or comparison each have a rule of their own."""
    return COUNTS_SETTING in varied or len({each.budget.counts for each in experiments}) > 1


def say_rule_is_kept() -> None:
    say_once(
        "keeping the saved budget.counts=begun, so asynchronous runs end with the slowest "
        "workers' stale gradients; to drop those, set budget.counts=completed in a new directory"
    )


def say_rule_of_files(
    experiment: Experiment, files: Sequence[Config], methods: Sequence[Method] = ()
) -> None:
    """Say if a saved config has set the rule "begun" for the experiment's method, or `methods`."""
    is_kept = experiment.budget.counts == "begun" and any(map(is_saved_without_rule, files))
    if is_kept and not all(map(finishes_gradients, methods or [experiment.method])):
        say_rule_is_kept()


def mixed_rule_notes(runs: Sequence[History]) -> list[str]:
    """Return a note if some runs waited for stale gradients, which the others' rule drops."""
    begun = [run for run in runs if saved_rule(run.description.config) == "begun"]
    if len(begun) == len(runs) or not (count := sum(map(depends_on_rule, begun))):
        return []
    return [
        f"budget.counts is begun in {count} of the asynchronous runs, so the slowest workers' last "
        "gradients can make their final values worse than those of the other runs"
    ]


def depends_on_rule(run: History) -> bool:
    """Return whether the other rule could have changed a run. It may for a user's own method."""
    method = _builtin(run.description.config["method"])
    must_finish = method is not None and finishes_gradients(method)
    return run.stop == "samples" and run.description.workers > 1 and not must_finish
