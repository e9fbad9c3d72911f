"""Number the versions of code and data that share the directory of a sweep or comparison.

Settings do not tell two lambdas or datasets apart. So each entry of the record of inputs has a
"version", which the keys of its runs have too. The entries that other machines add share it.

A part that matches no entry is an edit if it stands in the place of a saved version. It is a new
version if the call lists it beside the saved ones, or if its *marks* are new: the checksums and
addresses in the names of its swept or varied values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ..config_diff import is_within
from ..experiment import Experiment
from .digest import crc
from .input_record import InputRecord, describe_parts, rules_of
from .inputs import keyed_parts
from .other_machines import (
    Entry,
    entry_change,
    find_change,
    is_recorded,
    key_of,
    most_comparable,
    shared_change,
)

Marks = Mapping[str, Collection[str]]
"""The marks of each swept or varied setting of an experiment."""
Versions = dict[str, str]
"""By the name of a part, such as "problem". A part whose settings say everything has none."""


def find_versions(
    record: InputRecord, experiments: Sequence[tuple[Experiment, Marks]]
) -> tuple[InputRecord, list[Versions], str | None]:
    """Return the record with any new entries, the versions of each experiment, and any edit."""
    parts: dict[object, tuple[str, Any]] = {}
    marks_of: dict[tuple[str, int], list[str]] = {}
    chosen: list[list[tuple[str, int]]] = []
    for experiment, marks in experiments:
        own = (parts.setdefault(key, (name, part)) for key, name, part in keyed_parts(experiment))
        chosen.append([(name, id(part)) for name, part in own])
        for name, identity in chosen[-1]:
            found = (mark for each in marks if is_within(each, name) for mark in marks[each])
            marks_of.setdefault((name, identity), sorted(found))
    with rules_of(record):
        described = describe_parts([{name: part} for name, part in parts.values()], record["parts"])
    for entry, part in described:
        entry["marks"] = marks_of[entry["name"], id(part)]
    entries, change = _assign(record["parts"], described)
    versions = {(entry["name"], id(part)): _version(entry) for entry, part in described}
    found = [{key[0]: versions[key] for key in keys if key in versions} for keys in chosen]
    return record | {"parts": entries}, found, change


def _assign(
    saved: Sequence[Entry], described: Sequence[tuple[Entry, Any]]
) -> tuple[list[Entry], str | None]:
    """Give each new entry its version. Return the entries to save, and what was edited."""
    by_version = defaultdict[str, list[Entry]](list)
    for old in saved:
        by_version[_version(old)].append(old)
    comparable = [old for olds in by_version.values() for old in most_comparable(olds)]
    rivals = defaultdict[object, list[Entry]](list)
    for old in comparable:
        rivals[key_of(old)].append(old)
    claims: dict[str, Entry] = {}
    for entry, _ in described:
        # On another machine, several may be equal up to rounding.
        olds = sorted(rivals[key_of(entry)], key=lambda old: old["state"] != entry["state"])
        for old in olds:
            if _matches(old, entry) and _matches(claims.get(_version(old), entry), entry):
                entry["version"] = _version(old)
                claims[_version(old)] = entry
                break
    changes: list[str | None] = []
    for entry, part in described:
        if "version" not in entry:
            replaced = [
                old
                for old in rivals[key_of(entry)]
                if _version(old) not in claims and _marks(entry) <= _marks(old)
            ]
            changes += [find_change(replaced, entry, part), shared_change(comparable, entry, part)]
            text = repr([key_of(entry), entry["state"], entry["fingerprint"], entry.get("marks")])
            entry["version"] = f"{crc(text):08x}"
        olds = by_version[_version(entry)]
        if entry["fingerprint"]:  # It replaces the entry of a problem that could not be run then.
            olds[:] = [old for old in olds if old["fingerprint"]]
        if not is_recorded(olds, entry):
            olds.append(entry)
    entries = [entry for olds in by_version.values() for entry in olds]
    return entries, next(filter(None, changes), None)


def _matches(old: Entry, new: Entry) -> bool:
    """Checksums of varied values count as settings, so they must be equal on any machine."""
    ours, theirs = ({m for m in _marks(each) if not m.startswith("0x")} for each in (old, new))
    return (ours <= theirs or theirs <= ours) and not entry_change(old, new)


def _marks(entry: Entry) -> set[str]:
    return set(entry.get("marks", ()))


def _version(entry: Entry) -> str:
    return entry.get("version", "")
