"""Match a saved simulation with an experiment that only raises its budget.

A simulation saves checkpoints only while its budget has had no effect, so each of them is also a
state of every longer run.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..experiments.experiment import Experiment
from ..training.checkpoint import CheckpointError, require_same

LIMITS = ("samples", "epochs", "seconds")
"""The settings of a budget that may be raised."""


def with_limits(experiment: Experiment, budget: Mapping[str, Any]) -> Experiment:
    """Return the experiment with the `LIMITS` of another budget."""
    limits = {name: budget.get(name) for name in LIMITS}
    return replace(experiment, budget=replace(experiment.budget, **limits))


def is_longer(experiment: Experiment, other: Experiment) -> bool:
    """Return whether an experiment raises a limit of `other`, and lowers, adds or removes none."""
    # Even a limit that is never reached changes the order of events, or which gradients count.
    pairs = [
        (experiment.sample_budget, other.sample_budget),
        (experiment.budget.seconds, other.budget.seconds),
    ]
    changed = [(new, old) for new, old in pairs if new != old]
    return bool(changed) and all(new and old and new > old for new, old in changed)


def require_same_or_longer(
    saved: Mapping[str, Any], experiment: Experiment, kind: str, path: Path | None
) -> Experiment:
    """Like `require_same`, but accept a larger budget. Return the experiment with the saved one.

    That is `experiment` itself unless it is longer.

    Raises:
        CheckpointError: also if it is longer, and its schedule takes its length from the budget.
    """
    shorter = experiment
    with suppress(ValueError):  # The saved limits do not suit the other settings, which differ.
        candidate = with_limits(experiment, saved["budget"])
        if candidate.budget != experiment.budget and is_longer(experiment, candidate):
            shorter = candidate
    require_same(saved, shorter, kind, path)
    if shorter is not experiment and _schedule(shorter) != _schedule(experiment):
        raise CheckpointError(
            f"the {kind} {path} cannot continue to a larger budget, because its schedule took its "
            "length from the budget; start a new run, and give the schedule its full length, as in "
            "Cosine(epochs=150)"
        )
    return shorter


def _schedule(experiment: Experiment) -> object:
    return experiment.schedule.in_samples(experiment.epoch_size, experiment.sample_budget)
