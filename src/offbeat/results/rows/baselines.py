"""Choose the rows of a table that the other rows are measured against."""

from __future__ import annotations

from collections.abc import Sequence

from ...experiments.config_diff import differing_settings, settings
from ...runs.naming import LR_SETTING, NOT_IN_NAMES
from .entries import Entry, in_listed_order
from .one_machine import is_one_machine, needs_several_workers

BASELINES = ("AllReduceSGD", "SGD")
"""Default baselines, in order of preference. Without either, the first method is used."""
_LENGTHS = {"budget", "budget.samples", "budget.epochs", "budget.seconds"}


def choose_baseline(entries: Sequence[Entry], label: str | None) -> Entry:
    """Return the entry with this label, else the chosen one, one in `BASELINES`, or the first."""
    entries = in_listed_order(entries)
    with_runs = [entry for entry in entries if entry.runs]
    preferred = [e for name in BASELINES for e in with_runs if e.runs[0].description.method == name]
    requested = [entry for entry in entries if entry.label == label]
    chosen = [entry for entry in entries if entry._record.is_baseline]
    return next(iter([*requested, *chosen, *preferred, *with_runs, *entries]))


def matching_rows(entry: Entry, rows: Sequence[Entry], others: Sequence[Entry]) -> list[Entry]:
    """Return those of the baseline's `rows` that agree with `entry` on the varied settings.

    A setting is varied if it differs between `rows`. It counts only if `entry` has it, and so does
    one of `others`, which are the rows of the other methods.
    """
    varied = {name for row in rows for name in _differences(rows[0], row)}
    shared = {name for name in varied if _has(entry, name) and any(_has(e, name) for e in others)}
    return [row for row in rows if shared.isdisjoint(_differences(entry, row))]


def differ_only_in_length(one: Entry, other: Entry) -> bool:
    """Return whether two rows with runs differ in the limits of their budgets, and nothing else."""
    varied = {name for name, _ in one._record.varied.items() ^ other._record.varied.items()}
    names = {name for name in _differences(one, other) if not _is_tuned(one, name)} | varied
    is_same_method = one.runs[0].description.method == other.runs[0].description.method
    return is_same_method and bool(names) and names <= _LENGTHS


def _is_tuned(entry: Entry, name: str) -> bool:
    return entry._is_tuned and name in (LR_SETTING, *entry.tuned)


def _differences(one: Entry, other: Entry) -> set[str]:
    """Return the settings that differ. The methods' own are compared even if the classes differ."""
    flats = (settings(entry.runs[0].description.config) | {"method": ""} for entry in (one, other))
    return set(differing_settings(*flats))


def _has(entry: Entry, name: str) -> bool:
    """Return whether a setting applies to an entry, and was chosen by the user."""
    run = entry.runs[0]
    if name in (LR_SETTING, *NOT_IN_NAMES) or _is_tuned(entry, name):
        return False
    if name.startswith("method."):
        return name in settings(run.description.config)
    return not (is_one_machine(run) and needs_several_workers(name))
