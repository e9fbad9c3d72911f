"""Identify the code and data of a call, and refuse it if they were edited since the saved runs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from ..experiments.config_diff import without_addresses
from ..experiments.experiment import Experiment
from ..experiments.identity.input_record import InputRecord
from ..experiments.identity.versions import find_versions
from ..experiments.overrides import replaced
from ..experiments.serialization import to_config
from ..migrations.store import EARLIER, earlier_input
from ..simulator.probe_record import compare_probes, probed_settings, shares_probe
from .key import Identity
from .value_names import marks_in


class Variant(NamedTuple):
    """A row of a comparison, or a cell of a sweep. One probe stands for all of the same name.

    Args:
        values: its swept or varied settings, as text.
        numbers: those in which it differs from the others of its name.
    """

    experiment: Experiment
    name: str
    values: Mapping[str, str]
    numbers: Mapping[str, str] = {}


def swept_variant(experiment: Experiment, values: Mapping[str, str]) -> Variant:
    """Name a cell by its values other than numbers."""
    numbers = {key: text for key, text in values.items() if shares_probe(key, text)}
    name = ", ".join(f"{key}={text}" for key, text in values.items() if key not in numbers)
    return Variant(experiment, name, values, {k: numbers[k] for k in numbers if k != "seed"})


class CallInputs:
    """The checksums of a call's variants, compared with a saved record of inputs.

    Attributes:
        record: the saved one, with what this call adds.
        identities: one for each variant.
        change: the edit that the checksums show, if any.
    """

    def __init__(self, record: InputRecord, variants: Sequence[Variant]) -> None:
        groups = defaultdict[str, list[Variant]](list)
        for variant in variants:
            groups[variant.name].append(variant)
        probed = [_to_probe(record.get("probes", ()), members) for members in groups.values()]
        every = [*variants, *(variant for each in probed for variant in each)]
        marked = [
            (v.experiment, {k: marks_in(text) for k, text in v.values.items()}) for v in every
        ]
        self.record, versions, self.change = find_versions(record, marked)
        identities = [
            Identity(
                each, _problem_key(variant, each), earlier_input(self.record, variant.name, each)
            )
            for variant, each in zip(every, versions, strict=True)
        ]
        self.identities = identities[: len(variants)]
        others = iter(identities[len(variants) :])
        self._probed = [[(variant, next(others)) for variant in each] for each in probed]

    def check_probes(self) -> str | None:
        """Repeat the saved probes that the call's runs rely on, add new ones, and name any edit."""
        saved = list(self.record.get("probes", ()))
        for (first, own), *others in self._probed:
            found = [(v, identity, _saved_for(saved, v, identity)) for v, identity in others]
            found = [(variant, identity, olds) for variant, identity, olds in found if olds]
            # A later call must be able to rebuild a probe from any one of this call's runs.
            if all(variant.numbers.keys() != first.numbers.keys() for variant, _, _ in found):
                found.append((first, own, _saved_for(saved, first, own)))
            for variant, identity, olds in found:
                new, change = compare_probes(olds, variant.experiment)
                if change:
                    return f"{change} of {variant.name}" if variant.name else change
                if new:
                    numbers = dict(variant.numbers)
                    saved.append({"numbers": numbers, "inputs": dict(identity.versions), **new})
        self.record["probes"] = saved
        return None


def _problem_key(variant: Variant, versions: Mapping[str, str]) -> str:
    return without_addresses([to_config(variant.experiment.problem), versions.get("problem")])


def _to_probe(saved: Sequence[Mapping[str, Any]], members: Sequence[Variant]) -> list[Variant]:
    """Return the first member, and then each saved probe that a member can be turned into."""
    checksums = {old["settings"] for old in saved}
    found = [members[0]]
    for numbers in {repr(old["numbers"]): old["numbers"] for old in saved}.values():
        matching = (v for v in _with_numbers(members, numbers) if checksums & _checksums(v))
        found += filter(None, [next(matching, None)])
    return found


def _with_numbers(members: Sequence[Variant], numbers: Mapping[str, str]) -> Iterator[Variant]:
    """Yield the distinct variants that the members become with these numbers."""
    changes = {key: json.loads(text) for key, text in numbers.items()}
    rests = {
        repr([v for v in each.numbers.items() if v[0] not in numbers]): each for each in members
    }
    for member in rests.values():
        with suppress(TypeError, ValueError):  # They do not suit this call's other values.
            rebuilt = replaced(member.experiment, changes)
            yield member._replace(experiment=rebuilt, numbers=numbers)


def _checksums(variant: Variant) -> set[int]:
    """Return the checksum of a probe's settings, and the one that an earlier release gave them."""
    experiments = [variant.experiment]
    partition: Any = variant.experiment.partition
    if getattr(partition, "in_turn", False):
        experiments.append(replace(variant.experiment, partition=replace(partition, in_turn=False)))
    return set(map(probed_settings, experiments))


def _saved_for(saved: Sequence[Any], variant: Variant, identity: Identity) -> list[Any]:
    """Return the probes of a variant, one for each machine and release."""
    own = (probed_settings(variant.experiment), identity.versions)
    earlier = [(checksum, {EARLIER: identity.earlier}) for checksum in _checksums(variant)]
    return [
        old
        for old in saved
        if (old["settings"], old["inputs"]) in (own, *earlier) and old["numbers"] == variant.numbers
    ]
