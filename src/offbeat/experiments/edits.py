"""Tell the seeds of one experiment from runs before and after an edit."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from .config_diff import COUNTS_SETTING, settings, without_addresses, without_folders
from .description import default_of
from .input_record import InputRecord, code_change
from .outcome import History


def split_at_edits(runs: Sequence[History], members: Sequence[int]) -> list[list[int]]:
    """Split the indices of runs with equal settings into versions, in order of appearance."""
    versions: list[list[int]] = []
    for k in members:
        # If a run fits several versions, it joins the one with the latest run.
        for version in sorted(versions, key=max, reverse=True):
            if not any(_are_versions(runs[other], runs[k]) for other in version):
                version.append(k)
                break
        else:
            versions.append([k])
    return versions


def edit_notes(runs: Sequence[History], has_versions: bool) -> list[str]:
    """Return a note that names an edit between any two of the runs, or explains their versions."""
    by_code = {repr((_record_of(run) or {}).get("code")): _record_of(run) for run in runs}
    for before, after in itertools.combinations(by_code.values(), 2):
        if change := code_change(before, after):
            return [f"Between these runs, {change}."]
    reason = "their code or parameter shapes differ, or one seed gave different results"
    return [f"Runs with equal settings are separate versions, since {reason}."] * has_versions


def comparable_settings(
    runs: Sequence[History], tuned: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Return each run's mode and settings, with one spelling for all copies of the same code.

    A file's directory differs in a copy of the project, and each lambda has its own address. A
    default that one run saved and another omitted is given to both.
    """
    first: dict[str, Any] = {}
    flats: list[dict[str, Any]] = []
    for run in runs:
        flat = {"mode": run.mode} | settings(run.description.config)
        for name, value in flat.items():
            if "at 0x" in repr(value):
                flat[name] = first.setdefault(without_addresses([name, value]), value)
            elif (bare := without_folders(value)) != value:
                flat[name] = first.setdefault(repr([name, bare, _shapes_of(run)]), value)
        flats.append(flat)
    for name in dict.fromkeys(name for flat in flats for name in flat):
        saved = [flat[name] for flat in flats if isinstance(flat.get(name), int | float)]
        for flat in flats:
            if saved and name not in flat and (default := default_of(flat, name)) in saved:
                flat[name] = saved[saved.index(default)]
    _ignore_rule_unless_compared(flats, tuned)
    return flats


def _ignore_rule_unless_compared(flats: Sequence[dict[str, Any]], tuned: Collection[str]) -> None:
    """Keep `budget.counts` only if two runs differ in nothing else, except in `tuned` settings."""
    rules: dict[str, set[str | None]] = {}
    for flat in flats:
        others = {n: v for n, v in flat.items() if n not in (COUNTS_SETTING, *tuned)}
        rules.setdefault(repr(sorted(others.items())), set()).add(flat.get(COUNTS_SETTING))
    if all(len(found) == 1 for found in rules.values()):
        for flat in flats:
            flat[COUNTS_SETTING] = None


def _are_versions(one: History, other: History) -> bool:
    """Return whether two runs with equal settings cannot be seeds of one experiment."""
    codes = [(_record_of(run) or {}).get("code", {}) for run in (one, other)]
    if any(codes[0][python] != codes[1][python] for python in codes[0].keys() & codes[1].keys()):
        return True
    if _shapes_of(one) != _shapes_of(other):
        return True
    if one.mode != "simulated" or one.description.seed != other.description.seed:
        return False
    ends = [
        [(r.loss, r.parameter_norm, r.samples) for r in run.metrics[-1:]] for run in (one, other)
    ]
    return all(ends) and not np.allclose(ends[0], ends[1], rtol=1e-6, atol=0, equal_nan=True)


def _record_of(run: History) -> InputRecord | None:
    return getattr(run, "inputs", None)  # Only a `Run` has one.


def _shapes_of(run: History) -> list[tuple[int, ...]]:
    layout = getattr(run, "layout", None)
    return [] if layout is None else list(map(tuple, layout.shapes))
