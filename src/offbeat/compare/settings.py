"""The settings that a comparison varies, or tunes together with the learning rate.

A varied setting (`varying=`) gives each method one result per value. For a tuned setting (`over=`),
only the best value is reported.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import product, starmap
from typing import Any, NamedTuple, Protocol

import numpy as np

from ..core.method import Method
from ..experiments.experiment import Experiment
from ..experiments.naming import LR_SETTING, value_label
from ..experiments.overrides import replaced
from ..util.labels import label, optimizer_class

Settings = tuple[tuple[str, Any], ...]
"""Names such as "method.local_steps" or "optimizer.momentum", and their values."""
Space = dict[str, list[Any]]
"""The values to try for each tuned setting."""
MISSING = object()
_NOT_VARIABLE = {
    "method": "list each variant as a method, such as 'DPSGD(topology=Complete)'",
    LR_SETTING: "it is tuned, so list its values as rates",
    "seed": "results are averaged over the seeds, so list its values as seeds",
    "evaluate_on": "it tunes on the validation set and reports on the test set",
}
"""The settings that cannot be varied, with the advice for the error message."""


class Variant(Protocol):
    """An experiment, and its value of each varied setting as text."""

    @property
    def values(self) -> Mapping[str, str]: ...
    @property
    def experiment(self) -> Experiment: ...


Varying = Mapping[str, Sequence[Any]] | Sequence[Variant]
"""The values of each varied setting, or the combinations that the command line has built."""


class Candidate(NamedTuple):
    """A method with one combination of the varied settings. Each is tuned separately."""

    label: str
    method: Method
    values: Mapping[str, str]
    experiment: Experiment


def build_candidates(
    methods: Mapping[str, Method], experiment: Experiment, varying: Varying
) -> dict[str, Candidate]:
    """Return every method with every combination of the varied settings, by a unique name.

    Raises:
        ValueError: if a setting cannot be varied, or its values are invalid.
    """
    names = list(varying if isinstance(varying, Mapping) else varying[0].values)
    check_varied(names)
    if isinstance(varying, Mapping):
        for name, values in varying.items():
            _require_distinct(name, values)
        combinations = [tuple(zip(names, row, strict=True)) for row in product(*varying.values())]
        variants = [
            (settings_as_text(settings), replaced(experiment, dict(settings)))
            for settings in combinations
        ]
    else:
        variants = [(variant.values, variant.experiment) for variant in varying]
    by_key: dict[str, Candidate] = {}
    for name, method in methods.items():
        for value_texts, varied_experiment in variants:
            key = ", ".join([name, *starmap(value_label, value_texts.items())])
            by_key[key] = Candidate(name, method, value_texts, varied_experiment)
    return by_key


def check_varied(names: Iterable[str]) -> None:
    """Raise ValueError for a setting that a comparison sets itself."""
    for name in names:
        if advice := _NOT_VARIABLE.get(name) or _NOT_VARIABLE.get(name.partition(".")[0]):
            raise ValueError(f"a comparison cannot vary {name}; {advice}")


def _require_distinct(setting: str, values: Sequence[Any]) -> None:
    if not values or len({*map(label, values)}) < len(values):
        raise ValueError(f"the values of {setting} are {label(values)}; list distinct ones")


def get_method_setting(method: Method, name: str) -> Any:
    """Return the value of a setting such as "method.compressor.fraction", or `MISSING`."""
    value: Any = method
    for part in name.split(".")[1:]:
        fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()
        value = getattr(value, part) if any(field.name == part for field in fields) else MISSING
    return value


def replace_nested(value: Any, path: str, new: Any) -> Any:
    """Return a copy of a dataclass with another value at a dotted path."""
    name, _, rest = path.partition(".")
    return dataclasses.replace(
        value, **{name: replace_nested(getattr(value, name), rest, new) if rest else new}
    )


def settings_as_text(settings: Settings) -> dict[str, str]:
    """Return each setting's value as text."""
    return {name: label(value) for name, value in settings}


def search_spaces(
    over: Mapping[str, Sequence[Any]], entries: Mapping[str, Candidate]
) -> dict[str, Space]:
    """Return each candidate's search space: the tuned settings (`over`) that it has.

    Raises:
        ValueError: if a setting belongs to no candidate, is also varied, or lacks distinct values.
    """

    def has_setting(entry: Candidate, setting: str) -> bool:
        owner, _, path = setting.partition(".")
        if owner == "method" and path:
            return get_method_setting(entry.method, setting) is not MISSING
        arguments = inspect.signature(optimizer_class(entry.experiment.optimizer)).parameters
        return owner == "optimizer" and path in arguments.keys() - {"lr", "params"}

    by_entry: dict[str, Space] = {name: {} for name in entries}
    for setting, values in over.items():
        if any(setting in entry.values for entry in entries.values()):
            raise ValueError(f"{setting} is both tuned and varied; remove one of them")
        applies_to = [name for name, entry in entries.items() if has_setting(entry, setting)]
        if not applies_to:
            raise ValueError(
                f"cannot tune {setting}; name a setting of a method or the optimizer, such as "
                "method.local_steps or optimizer.momentum, and give learning rates as rates"
            )
        _require_distinct(setting, values)
        for name in applies_to:
            by_entry[name][setting] = list(values)
    return by_entry


def equal_grids(rates: Sequence[float], space_of: Mapping[str, Space]) -> dict[str, list[float]]:
    """Return each method's learning rate grid, such that all methods have equally many trials.

    A method with fewer combinations of other settings gets a finer grid. If one method tunes three
    values of `local_steps` and another tunes nothing else, the second gets three times the rates.
    """
    sizes = {name: math.prod(map(len, space.values())) for name, space in space_of.items()}
    common_multiple = math.lcm(*sizes.values())
    if len(rates) < 2 and len({*sizes.values()}) > 1:
        raise ValueError(
            "the methods would get different numbers of trials; give at least two learning rates, "
            "or tune only settings that all methods have"
        )

    def finer_grid(factor: int) -> list[float]:
        spaced = np.geomspace(rates[0], rates[-1], len(rates) * factor)
        return [float(f"{rate:.4g}") for rate in spaced] if factor > 1 else list(rates)

    return {name: finer_grid(common_multiple // size) for name, size in sizes.items()}
