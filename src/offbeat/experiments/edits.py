"""Use the recorded inputs of runs to tell edited code and data from mere copies."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from ..util.userfile import is_reference
from .config_diff import settings, without_addresses, without_folders
from .input_record import InputRecord, find_change
from .outcome import History


def split_at_edits(runs: Sequence[History], members: Sequence[int]) -> list[list[int]]:
    """Split indices into `runs` by the version of the code and data, in order of appearance."""
    versions: list[list[int]] = []
    for k in members:
        for version in versions:
            records = _distinct_records([runs[other] for other in version])
            if not any(find_change(record, _record_of(runs[k])) for record in records):
                version.append(k)
                break
        else:
            versions.append([k])
    return versions


def edit_notes(runs: Sequence[History]) -> list[str]:
    """Return a note that names an edit between any two of the runs, if there was one."""
    for before, after in itertools.combinations(_distinct_records(runs), 2):
        if change := find_change(before, after):
            return [f"Between these runs, {change}."]
    return []


def comparable_settings(runs: Sequence[History]) -> list[dict[str, Any]]:
    """Return each run's mode and settings, with one spelling for all copies of the same code.

    A file's directory differs in a copy of the project, and a lambda's address in a new process.
    """
    flats = [{"mode": run.mode} | settings(run.description.config) for run in runs]
    first: dict[str, str] = {}
    aliases: dict[str, str] = {}
    for run, flat in zip(runs, flats, strict=True):
        parts = (_record_of(run) or {}).get("parts", [])
        for name, value in flat.items():
            owners = [part for part in parts if part["name"] == name.partition(".")[0]]
            if not isinstance(value, str) or len(owners) != 1:
                continue
            if checksums := owners[0]["files" if is_reference(value) else "state"]:
                key = without_addresses([name, without_folders(value), checksums])
                aliases.setdefault(value, first.setdefault(key, value))
    return [
        {name: aliases.get(v, v) if isinstance(v, str) else v for name, v in flat.items()}
        for flat in flats
    ]


def _record_of(run: History) -> InputRecord | None:
    return getattr(run, "inputs", None)  # Only a `Run` has one.


def _distinct_records(runs: Sequence[History]) -> list[InputRecord]:
    return list({repr(record): record for record in map(_record_of, runs) if record}.values())
