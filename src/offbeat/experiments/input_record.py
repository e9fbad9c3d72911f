"""The record of inputs that runs, checkpoints, sweeps and comparisons store.

It is `{"version": 2, "parts": [...]}`, with an entry for each part of an experiment that its
settings do not describe fully. Releases up to 0.6 stored the result of `inputs_of` instead.
"""

from __future__ import annotations

import json
import os
import platform
import sys
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from typing import Any, Literal, TypedDict

import torch

from ..util.file_cache import checksum
from ..util.formats import FormatError, newer_format_message
from .config_diff import without_addresses, without_folders
from .digest import CodeDigester, PortableDigester, crc, is_file
from .experiment import Experiment
from .fingerprint import are_close, fingerprint
from .inputs import (
    Inputs,
    changed_inputs,
    combine_checksums,
    distinct_parts,
    factories_of,
    inputs_of,
    is_own_problem,
    paths_of,
)
from .serialization import to_config

VERSION = 2
InputRecord = dict[str, Any]
Depth = Literal["code", "sample", "all"]
"""How much is read: only code, also data files and a `fingerprint`, or all data and variables."""


class _Part(TypedDict):
    name: str
    """The field of the experiment, such as "problem"."""
    settings: int
    """A checksum that distinguishes the values of that field in a sweep."""
    platform: str
    """What the bytecode and the random numbers behind `code` and `fingerprint` depend on."""
    files: Inputs
    code: Inputs
    fingerprint: list[float]
    state: Inputs
    """Checksums of everything that the part refers to, which decide whether work is reused."""


def record_inputs(experiments: Iterable[Experiment], depth: Depth = "all") -> InputRecord:
    """Return the record of the experiments' inputs."""
    described: list[tuple[Any, _Part | None]] = []
    for name, part in distinct_parts(experiments):
        # An object that cannot be inspected must not stop a run that reuses no work.
        with nullcontext() if depth == "all" else suppress(Exception):
            described.append((part, _describe(name, part, depth)))
    entries: list[_Part] = []
    for part, entry in described:  # Run the models last, since that may change their variables.
        if entry is not None:
            if depth != "code" and is_own_problem(part):
                entry["fingerprint"] = fingerprint(part)
            if entry not in entries:
                entries.append(entry)
    return {"version": VERSION, "parts": entries}


def check_inputs(
    saved: Mapping[str, Any], experiments: Iterable[Experiment]
) -> tuple[InputRecord, str | None]:
    """Return a saved record of any version with the experiments' parts added, and what changed."""
    experiments = list(experiments)
    if not is_record(saved):
        change = changed_inputs(saved, inputs_of(experiments))
        return record_inputs(experiments), change
    current = record_inputs(experiments)
    # Replace the entry of a problem that could not be run then, but can be now.
    measured = {_key(entry) for entry in current["parts"] if entry["fingerprint"]}
    kept = [old for old in saved["parts"] if old["fingerprint"] or _key(old) not in measured]
    known = set(map(_key, kept))
    added = [entry for entry in current["parts"] if _key(entry) not in known]
    change = find_change(saved, current, with_state=True)
    return {"version": VERSION, "parts": [*kept, *added]}, change


def select_inputs(record: Mapping[str, Any], experiment: Experiment) -> InputRecord:
    """Return the record of one of the experiments in `record`, without reading its inputs again."""
    names = {entry["name"] for entry in record["parts"]}
    keys = {(name, _settings_checksum(getattr(experiment, name))) for name in names}
    return {**record, "parts": [entry for entry in record["parts"] if _key(entry) in keys]}


def is_record(saved: Mapping[str, Any]) -> bool:
    """Return whether saved inputs are a record, as opposed to the checksums of an earlier release.

    Raises:
        FormatError: if the record is damaged or from a later release.
    """
    if not isinstance(parts := dict(saved).get("parts"), list):
        return False
    if (version := saved.get("version", 0)) != VERSION:
        raise FormatError(newer_format_message("the record of inputs", version, VERSION))
    if not all(isinstance(part, dict) and part.keys() >= _Part.__required_keys__ for part in parts):
        raise FormatError("the record of inputs is incomplete")
    return True


def find_change(
    before: Mapping[str, Any] | None, after: Mapping[str, Any] | None, *, with_state: bool = False
) -> str | None:
    """Name what differs between two records, as `changed_inputs` does. None matches any record.

    `with_state` also compares all variables. These may differ between the seeds of one model, as
    the parsed arguments of a script do.
    """
    if not (before and after):
        return None
    for new in after["parts"]:
        olds = [old for old in before["parts"] if _key(old) == _key(new)]
        changes = [_part_change(old, new, with_state) for old in olds]
        if changes and all(changes):  # Several lambdas have the same settings; one must match.
            return changes[0]
        if not olds:  # A part with other settings may still share code with the earlier ones.
            shared = (_shared_code_change(old, new) for old in before["parts"])
            if change := next(filter(None, shared), None):
                return change
    return None


def _part_change(old: _Part, new: _Part, with_state: bool) -> str | None:
    change = _common_change(old["files"], new["files"])
    if with_state:
        change = change or _common_change(old["state"], new["state"])
    if change or old["platform"] != new["platform"]:
        return change
    if change := _common_change(old["code"], new["code"]):
        return change
    fingerprints = old["fingerprint"], new["fingerprint"]
    if all(fingerprints) and not are_close(*fingerprints):
        return "the data or a file that the model reads changed (random data needs a fixed seed)"
    return None


def _shared_code_change(old: _Part, new: _Part) -> str | None:
    code = {name: value for name, value in old["files"].items() if name.endswith(".py")}
    if old["platform"] == new["platform"]:
        code |= {name: value for name, value in old["code"].items() if name != old["name"]}
    return _common_change(code, new["files"] | new["code"])


def _common_change(old: Inputs, new: Inputs) -> str | None:
    """Compare only the names that both have, since records differ in their `Depth`."""
    return changed_inputs(new | old, old | new)


def _describe(name: str, part: Any, depth: Depth) -> _Part | None:
    """Return a part's entry without its fingerprint, or None if its settings say everything."""
    digester, paths = CodeDigester(), list(paths_of(part))
    digester.named[name].add(digester.digest((part, *factories_of(part))))
    state = inputs_of([{name: part}], PortableDigester) if depth == "all" else {}
    if digester.is_plain and not (state or paths or is_own_problem(part)):
        return None
    definitions = {key for key in digester.named if not key.endswith(".py")}
    for path in paths:
        if depth == "all" or (depth == "sample" and is_file(path)):
            digester.named[os.path.basename(os.path.normpath(path))].add(checksum(path))
    checksums = combine_checksums(digester.named)
    return _Part(
        name=name,
        settings=_settings_checksum(part),
        platform=f"{sys.implementation.cache_tag} torch-{torch.__version__} {platform.machine()}",
        files={key: value for key, value in checksums.items() if key not in definitions},
        code={key: value for key, value in checksums.items() if key in definitions},
        fingerprint=[],
        state=state,
    )


def _settings_checksum(part: Any) -> int:
    config = json.loads(json.dumps(without_folders(to_config(part)), default=str))
    return crc(without_addresses(json.dumps(config, sort_keys=True)))


def _key(entry: _Part) -> tuple[str, int]:
    return entry["name"], entry["settings"]
