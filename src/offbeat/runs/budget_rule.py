"""Show runs with both values of `budget.counts` together."""

from collections.abc import Sequence

from ..experiments.budget_rule import saved_rule
from ..experiments.description import _builtin
from ..experiments.experiment import finishes_gradients
from .outcome import History


def mixed_rule_notes(runs: Sequence[History]) -> list[str]:
    """Return a note if some runs waited for stale gradients, which the others' rule drops."""
    begun = [run for run in runs if saved_rule(run.description.config) == "begun"]
    count = sum(map(depends_on_rule, begun))
    if not count or len(begun) == sum(not run.description.is_script for run in runs):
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
