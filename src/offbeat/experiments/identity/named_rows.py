"""Tie each named row to its own entries, where settings cannot tell them apart, as for lambdas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ..experiment import Experiment
from .other_machines import Entry, find_change, key_of

Described = Sequence[tuple[Entry, Any]]
"""Entries, each with its part of an experiment."""


def with_rows(
    record: dict[str, Any], rows: Mapping[str, Experiment], described: Described
) -> dict[str, Any]:
    """Add the checksums of the ambiguous parts of each row that the record does not have yet."""
    counts = Counter((key_of(entry), entry.get("machine")) for entry in record["parts"])
    added: dict[str, dict[str, int | None]] = {}
    for name, entry, _ in _parts_of(rows, described):
        if counts[key_of(entry), entry.get("machine")] > 1:
            # An entry is not recorded if it differs from a saved one only in what is not read.
            alike = (old for old in record["parts"] if old.get("read", ()) == entry.get("read"))
            added.setdefault(name, {})[entry["name"]] = _checksum(next(alike, entry))
    return record | {"rows": added | record.get("rows", {})} if added else record


def changed_row(
    record: Mapping[str, Any], rows: Mapping[str, Experiment], described: Described
) -> str | None:
    """Name a row with a part that differs from its own entry, although it may match another's."""
    for name, entry, part in _parts_of(rows, described):
        saved = record.get("rows", {}).get(name, {}).get(entry["name"])
        own = [old for old in record["parts"] if key_of(old) == key_of(entry)]
        own = [old for old in own if _checksum(old) == saved]
        if saved is not None and find_change(own, entry, part):
            return f"the {entry['name']} of {name} changed"
    return None


def _parts_of(
    rows: Mapping[str, Experiment], described: Described
) -> Iterator[tuple[str, Entry, Any]]:
    for name, experiment in rows.items():
        for entry, part in described:
            if getattr(experiment, entry["name"]) is part:
                yield name, entry, part


def _checksum(entry: Entry) -> int | None:
    return entry["state"].get(entry["name"])
