"""Let a swept or varied limit replace the default budget of a Python call."""

from __future__ import annotations

from collections.abc import Collection
from numbers import Real
from typing import Any

from ..experiments.experiment import DEFAULT_SAMPLES, Budget
from ..schedule import Schedule
from ..util.notices import say
from ..util.numeric import as_list
from .manifest import Settings

_LIMITS = ("budget.samples", "budget.epochs", "budget.seconds")


def swept_budget(given: Settings, swept: Settings) -> Budget | None:
    """Return the budget that the `swept` values apply to, or None for the default one.

    Args:
        given: the call's other settings. A limit among them stays.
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
    schedules = _values(swept, "schedule") or [given.get("schedule")]
    if "epochs" in first or not any(map(_needs_samples, schedules)):
        return Budget(**first)
    say(
        f"each run keeps the default limit of {DEFAULT_SAMPLES:,} samples, since it sets the "
        "schedule's length; to remove it, give the schedule a length"
    )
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
