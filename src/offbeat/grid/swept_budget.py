"""Let a swept or varied limit replace the default budget of a Python call."""

from __future__ import annotations

from collections.abc import Collection
from numbers import Real
from pathlib import Path
from typing import Any

from ..experiments.experiment import DEFAULT_SAMPLES, Budget
from ..schedule import Schedule
from ..util.notices import say
from ..util.numeric import as_list
from .manifest import Settings, read_flat

_LIMITS = ("budget.samples", "budget.epochs", "budget.seconds")


def swept_budget(given: Settings, swept: Settings, manifest: Path | None) -> Budget | None:
    """Return the budget that the `swept` values apply to, or None for the default one.

    Args:
        given: the call's other settings. A limit among them stays.
        manifest: the file in which an earlier call may have saved the default limit.
    """
    if "budget" in swept or any(given.get(name) is not None for name in ("budget", *_LIMITS)):
        return given.get("budget")
    first: dict[str, Any] = {}
    for name in _LIMITS:
        values = _values(swept, name)
        if values and all(isinstance(value, Real) for value in values):
            first[name.removeprefix("budget.")] = values[0]
    if not first or "budget.samples" in swept:  # Those values overwrite the default.
        return None
    saved = read_flat(manifest) if manifest and manifest.is_file() else {}
    schedules = _values(swept, "schedule") or [given.get("schedule")]
    if "epochs" not in first and any(map(_needs_samples, schedules)):
        reason = "it sets the schedule's length; to remove it, give the schedule a length"
    elif saved.get("experiment.budget.samples") == DEFAULT_SAMPLES:
        reason = "the saved runs have it; to remove it, choose another directory"
    else:
        return Budget(**first)
    say(f"each run keeps the default limit of {DEFAULT_SAMPLES:,} samples, since {reason}")
    return None


def _values(swept: Settings, name: str) -> list[Any]:
    """Return a setting's values. Invalid ones are reported when the runs are built."""
    return list(as_list(swept[name])) if isinstance(swept.get(name), Collection) else []


def _needs_samples(schedule: object) -> bool:
    """Return whether a schedule takes its length from the budget."""
    try:
        if isinstance(schedule, Schedule):
            schedule.in_samples(DEFAULT_SAMPLES, None)
    except ValueError:
        return True
    return False
