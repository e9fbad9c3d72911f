"""The record of inputs that runs, checkpoints, sweeps and comparisons store.

Its "parts" have an entry for each part of an experiment that its settings do not describe fully.
They decide whether saved work is reused, and are computed only where it may be. A run's record also
has "code" and "loss", which decide whether runs are averaged, and "data", its sampled
`data_checksums`. Releases up to 0.15 did not record "loss".

Releases up to 0.6 stored the result of `inputs_of` instead.
In version 2, files had their base names, and a part's "state" could be empty.
Up to release 0.12, a part's "settings" covered the printed tensors of any `Split`. Later records
have "printed_splits": False.
"""

from __future__ import annotations

import json
import os
import platform
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, TypedDict

import torch

from ...util.file_cache import checksum
from ...util.formats import FormatError, newer_format_message
from ..config_diff import is_within, without_addresses, without_folders
from ..experiment import Experiment
from ..serialization import to_config
from .data_checksums import data_checksums
from .definitions import definitions_of
from .digest import ModuleDigester, PortableDigester, crc
from .fingerprint import are_close, fingerprint
from .fixed_data import compare_fixed_data
from .inputs import (
    Inputs,
    changed_inputs,
    distinct_parts,
    inputs_of,
    is_own_problem,
    paths_of,
)
from .loss_settings import loss_settings

VERSION = 3
_DIGESTERS = {2: PortableDigester, VERSION: ModuleDigester}
"""A record keeps its version, and is checked by that version's rules."""
InputRecord = dict[str, Any]


class _OptionalKeys(TypedDict, total=False):
    data: Inputs
    """The full `data_checksums` of a problem. Releases up to 0.13 did not record them."""


class _Part(_OptionalKeys):
    name: str
    """The field of the experiment, such as "problem"."""
    settings: int
    """A checksum that distinguishes the values of that field in a sweep."""
    platform: str
    """What the random numbers behind `fingerprint` depend on."""
    fingerprint: list[float]
    state: Inputs
    """Checksums of everything that the part refers to."""


def record_code(
    experiment: Experiment, model: Mapping[str, int] = {}, only: str = ""
) -> InputRecord:
    """Return the record that every run has. Its code is keyed by the version of the bytecode.

    `model` is `Models.checksum`. Only `Run.model` reads it. See `definitions_of` for `only`.
    """
    code = {sys.implementation.cache_tag: definitions_of(experiment, only)}
    data = data_checksums(experiment.problem, sampled=True)
    record = {"version": VERSION, "parts": [], "code": code, "model": dict(model), "data": data}
    return record | {"loss": loss_settings(experiment.problem)}


def code_change(before: InputRecord | None, after: InputRecord | None) -> str | None:
    """Name the definitions that two runs have with different bytecode, as `changed_inputs` does."""
    old, new = ((record or {}).get("code", {}) for record in (before, after))
    changes = (_common_change(old[python], new[python]) for python in old.keys() & new.keys())
    return next(changes, None)


def loss_change(before: InputRecord | None, after: InputRecord | None) -> str | None:
    """Name the settings of the loss module that both runs recorded, with different values."""
    return _common_change(*((record or {}).get("loss", {}) for record in (before, after)))


def run_change(before: InputRecord | None, after: InputRecord) -> str | None:
    """Like `code_change`, but also name another loss or data. A missing checksum is no change."""
    old = (before or {}).get("data", {})
    names = [name for name, value in after["data"].items() if old.get(name, value) != value]
    data = f"the data in {' and '.join(names)} changed (random data needs a fixed seed)"
    return code_change(before, after) or loss_change(before, after) or (data if names else None)


def record_inputs(experiments: Iterable[Experiment]) -> InputRecord:
    """Return the record of all inputs of the experiments. This reads their data and runs them."""
    parts = [entry for entry, _ in _describe_parts(experiments, VERSION)]
    return {"version": VERSION, "parts": parts, "printed_splits": False}


def check_inputs(
    saved: Mapping[str, Any],
    experiments: Iterable[Experiment],
    *,
    new_data: Sequence[Experiment] = (),
    varied: Collection[str] = (),
    config: Mapping[str, Any] = {},
) -> tuple[InputRecord, str | None]:
    """Return a saved record of any version with the experiments' parts added, and what changed.

    Args:
        new_data: experiments whose problems are new even if a saved one has equal settings.
        varied: the settings that a sweep or comparison varies.
        config: the experiment in its manifest.
    """
    experiments = list(experiments)
    if not is_record(saved):
        change = changed_inputs(saved, inputs_of(experiments))
        return record_inputs(experiments), change
    new_ids = {id(each.problem) for each in new_data}
    others = (each for each in experiments if id(each.problem) not in new_ids)
    described = _describe_parts(others, saved["version"])
    with_new_data = (each for each in experiments if id(each.problem) in new_ids)
    fresh = _describe_parts(with_new_data, saved["version"])
    olds, unknown = saved["parts"], set[str]()
    if saved.get("printed_splits", True):
        olds, unknown = _with_current_keys(olds, described)
    changes = [_find_change(olds, entry, part) for entry, part in described]
    changes += [
        (_shared_change if entry["name"] == "problem" else _find_change)(olds, entry, part)
        for entry, part in fresh
    ]
    if "problem" not in varied and any(is_within(name, "problem") for name in varied):
        is_unchanged = compare_fixed_data(olds, [*described, *fresh], varied, config)
        if is_unchanged is False:
            unknown.add("problem")
        elif is_unchanged:
            unknown.discard("problem")
    changes += [
        f"the data of its {name} changed (if you only vary a setting of the {name}, also list one "
        "of its saved values)"
        for name in sorted(unknown)
    ]
    # Replace the entry of a problem that could not be run then, but can be now.
    measured = {_key(entry) for entry, _ in described if entry["fingerprint"]}
    kept = [old for old in saved["parts"] if old["fingerprint"] or _key(old) not in measured]
    known = set(map(_key, kept))
    added = [entry for entry, _ in described if _key(entry) not in known]
    added += [entry for entry, _ in fresh if entry not in (*kept, *added)]
    return {**saved, "parts": [*kept, *added]}, next(filter(None, changes), None)


def has_same_data(saved: InputRecord, experiments: Iterable[Experiment]) -> bool:
    """Return whether each problem has the tensors and files of a saved one, as far as is known."""
    olds = [
        old["state"] | old.get("data", {}) for old in saved["parts"] if old["name"] == "problem"
    ]
    for _, problem in distinct_parts({"problem": each.problem} for each in experiments):
        files = {os.path.basename(os.path.normpath(p)): checksum(p) for p in paths_of(problem)}
        if olds and all(_common_change(old, files | data_checksums(problem)) for old in olds):
            return False
    return True


def without_unused(
    record: InputRecord, earlier: InputRecord, experiments: Iterable[Experiment]
) -> InputRecord:
    """Keep only the parts that an `earlier` record or one of the experiments has."""
    used = {(name, _settings_checksum(part)) for name, part in distinct_parts(experiments)}
    used |= set(map(_key, earlier["parts"] if is_record(earlier) else ()))
    return record | {"parts": [part for part in record["parts"] if _key(part) in used]}


def has_checksums(record: InputRecord | None) -> bool:
    """Return whether a run's record has what `check_inputs` compares."""
    return any(part["state"] for part in (record or {}).get("parts", ()))


def is_record(saved: Mapping[str, Any]) -> bool:
    """Return whether saved inputs are a record, as opposed to the checksums of an earlier release.

    Raises:
        FormatError: if the record is damaged or from a later release.
    """
    if not isinstance(parts := dict(saved).get("parts"), list):
        return False
    if (version := saved.get("version", 0)) not in list(_DIGESTERS):
        raise FormatError(newer_format_message("the record of inputs", version, VERSION))
    if not all(isinstance(part, dict) and part.keys() >= _Part.__required_keys__ for part in parts):
        raise FormatError("the record of inputs is incomplete")
    return True


def _with_current_keys(
    saved: Sequence[_Part], described: Sequence[tuple[_Part, Any]]
) -> tuple[list[_Part], set[str]]:
    """Repeat the saved entries of parts with a `Split` under the keys that those parts have now.

    An entry belongs to a part if its tensors print the same or, since print options may differ, if
    it has the part's checksum. Changed data matches neither, and looks like a new value of a sweep.
    So also return the fields of which no value has an entry.
    """
    entries, with_splits, matched = list(saved), set[str](), set[str]()
    for new, part in described:
        name, printed = new["name"], _settings_checksum(part, print_splits=True)
        if printed == new["settings"]:  # It has no `Split`.
            continue
        for old in (old for old in saved if old["name"] == name):
            with_splits.add(name)
            is_equal = name in old["state"] and old["state"][name] == new["state"].get(name)
            if is_equal or old["settings"] in (printed, new["settings"]):
                entries.append({**old, "settings": new["settings"]})
                matched.add(name)
    return entries, with_splits - matched


def _find_change(saved: Sequence[_Part], new: _Part, part: Any) -> str | None:
    """Name what differs between a part and its saved entry, or else the code that it shares."""
    if olds := [old for old in saved if _key(old) == _key(new)]:
        changes = [_part_change(old, new) for old in olds]
        return changes[0] if all(changes) else None  # Lambdas have equal settings; one must match.
    return _shared_change(saved, new, part)


def _shared_change(saved: Sequence[_Part], new: _Part, part: Any) -> str | None:
    """Name what has changed in the code that a new part shares with the saved ones."""
    own = {new["name"], *(os.path.basename(os.path.normpath(path)) for path in paths_of(part))}
    shared = {name: value for name, value in new["state"].items() if name not in own}
    return next(filter(None, (_common_change(old["state"], shared) for old in saved)), None)


def _part_change(old: _Part, new: _Part) -> str | None:
    change = _common_change(old["state"], new["state"])
    if change or old["platform"] != new["platform"]:
        return change
    fingerprints = old["fingerprint"], new["fingerprint"]
    if all(fingerprints) and not are_close(*fingerprints):
        return "the data or a file that the model reads changed (random data needs a fixed seed)"
    return None


def _common_change(old: Inputs, new: Inputs) -> str | None:
    """Compare only the names that both have."""
    return changed_inputs(new | old, old | new)


def _describe_parts(experiments: Iterable[Experiment], version: int) -> list[tuple[_Part, Any]]:
    """Return the distinct entries, each with its part, unless its settings say everything."""
    host = f"{sys.implementation.cache_tag} torch-{torch.__version__} {platform.machine()}"
    parts = list(distinct_parts(experiments))
    states = [inputs_of([{name: part}], _DIGESTERS[version]) for name, part in parts]
    described: dict[str, tuple[_Part, Any]] = {}
    # Run the models last, since that may change their variables.
    for (name, part), state in zip(parts, states, strict=True):
        if state or is_own_problem(part):
            entry = _Part(
                name=name,
                settings=_settings_checksum(part),
                platform=host,
                fingerprint=fingerprint(part) if is_own_problem(part) else [],
                state=state,
            )
            if is_own_problem(part) and (data := data_checksums(part)):
                entry["data"] = data
            described[repr(entry)] = entry, part
    return list(described.values())


def _settings_checksum(part: Any, *, print_splits: bool = False) -> int:
    config = json.loads(json.dumps(without_folders(to_config(part, print_splits)), default=str))
    return crc(without_addresses(json.dumps(config, sort_keys=True)))


def _key(entry: _Part) -> tuple[str, int]:
    return entry["name"], entry["settings"]
