"""Keep the probes in a record of inputs, and match a later call with them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from ..experiments.experiment import Experiment
from ..experiments.identity.input_record import InputRecord, record_inputs, settings_checksum
from ..experiments.overrides import replaced
from ..problems.supervised import DEFAULT_FRACTION, Supervised
from ..problems.widening import WIDENS
from ..util.callers import set_context_var
from .kept_variables import keeping_variables
from .probe import Probe, changed_beginning, probe

_NUMBER = re.compile(r"-?\d+(\.\d+)?(e[-+]?\d+)?")


class Variant(NamedTuple):
    """An experiment among those of a grid. One probe stands for all that have the same name."""

    experiment: Experiment
    name: str = ""
    numbers: Mapping[str, str] = {}
    """The settings in which it differs from the others of its name, as text."""


class _SavedProbe(Probe):
    name: str
    numbers: dict[str, str]
    settings: int


def shares_probe(setting: str, text: str) -> bool:
    """Return whether a value is a mere number. One of the problem's may select other data."""
    return bool(_NUMBER.fullmatch(text)) and not setting.startswith("problem.")


def swept_variant(experiment: Experiment, values: Mapping[str, str]) -> Variant:
    """Name a cell by its values other than numbers."""
    numbers = {key: text for key, text in values.items() if shares_probe(key, text)}
    name = ", ".join(f"{key}={text}" for key, text in values.items() if key not in numbers)
    return Variant(experiment, name, numbers)


def earlier_variants(record: InputRecord, variants: Sequence[Variant]) -> list[Variant]:
    """Return the variants that a sweep over more or fewer settings probed under other names."""
    names = {(variant.name, *variant.numbers) for variant in variants}
    found: list[Variant] = []
    for old in record.get("probes", ()):
        if (old["name"], *old["numbers"]) not in names:
            related = (each for each in variants if _are_nested(each.name, old["name"]))
            found += islice(filter(None, (_rebuilt(old, each) for each in related)), 1)
    return found


def _are_nested(*names: str) -> bool:
    one, other = (set(name.split(", ")) - {""} for name in names)
    return one <= other or other <= one


def record_with_probe(experiment: Experiment) -> InputRecord:
    """Return the record of inputs of a single run, with its probe."""
    return check_probes(record_inputs([experiment]), [Variant(experiment)])[0]


def check_probes(
    record: InputRecord, variants: Iterable[Variant]
) -> tuple[InputRecord, str | None]:
    """Return the record with any new probes, and what has changed since its saved ones.

    Take the checksums first, since training may change the variables of the user's code.
    """
    by_name: dict[str, list[Variant]] = {}
    for variant in variants:
        by_name.setdefault(variant.name, []).append(variant)
    probes: list[_SavedProbe] = list(record.get("probes", ()))
    for name, members in by_name.items():
        saved = [old for old in probes if old["name"] == name]
        probed = _probed_before(saved, members)
        if all(each.numbers.keys() != members[0].numbers.keys() for each in probed):
            probed.append(members[0])
        for experiment, _, numbers in probed:
            settings = _checksum(experiment)
            olds = [old for old in saved if old["numbers"] == numbers]
            with keeping_variables(experiment):
                now = probe(experiment, is_saved=bool(olds))
                if now is None:
                    continue
                # Another release may describe the same settings in other words.
                olds = [
                    old
                    for old in olds
                    if old["settings"] == settings or old["machine"] != now["machine"]
                ]
                change = changed_beginning(olds, now, experiment)
                is_foreign = all(old["machine"] != now["machine"] for old in olds)
                if change and is_foreign and _begins_as_before(olds, experiment):
                    change = None
            if change:
                subject = f" of {name}" if name else ""
                return record, f"a file, library or variable changed the {change}{subject}"
            if is_foreign:
                entry = _SavedProbe(name=name, numbers=dict(numbers), settings=settings, **now)
                probes.append(entry)
    return record | {"probes": probes}, None


def _begins_as_before(olds: Sequence[Probe], experiment: Experiment) -> bool:
    """Return whether the saved probes match one that follows the rules of an earlier release."""
    candidates = [experiment]
    problem = experiment.problem
    is_tracked = "validation" in experiment.track and experiment.data_version is None
    if is_tracked and isinstance(problem, Supervised) and problem.validation == DEFAULT_FRACTION:
        # Without `track`, the probe of such a run had no hold-out.
        candidates.append(replace(experiment, problem=problem._with_validation(None), track=()))
    with set_context_var(WIDENS, False):
        for candidate in candidates:
            earlier = probe(candidate)
            if earlier and not changed_beginning(olds, earlier, candidate):
                return True
    return False


def _probed_before(saved: Sequence[_SavedProbe], members: Sequence[Variant]) -> list[Variant]:
    """Return the variants of the saved probes, also those whose numbers this call leaves out."""
    found: dict[str, Variant] = {}
    for old in saved:
        numbers = old["numbers"]
        variant = next((member for member in members if member.numbers == numbers), None)
        variant = variant or _rebuilt(old, members[0])
        if variant is not None:
            found[repr(numbers)] = variant
    return list(found.values())


def _rebuilt(old: _SavedProbe, variant: Variant) -> Variant | None:
    """Return the variant of a saved probe, if it differs from this one only in its numbers."""
    with suppress(TypeError, ValueError):  # They do not suit this call's other values.
        changes = {key: json.loads(text) for key, text in old["numbers"].items()}
        rebuilt = replaced(variant.experiment, changes)
        if _checksum(rebuilt) == old["settings"]:
            return Variant(rebuilt, old["name"], old["numbers"])
    return None


def _checksum(experiment: Experiment) -> int:
    return settings_checksum(replace(experiment, seed=0, track=(), evaluator="serial"))
