"""The settings that a comparison varies, or tunes together with the learning rate.

A varied setting (`varying=`) gives each method one result per value. For a tuned setting (`over=`),
only the best value is reported.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import product, starmap
from typing import Any, NamedTuple

import numpy as np

from ...core.method import Method
from ...experiments.config import experiment_of
from ...experiments.description import config_name
from ...experiments.experiment import Experiment
from ...experiments.overrides import full_name_hint, period_hint, replaced, setting_names
from ...grid.search import Range
from ...grid.value_names import value_names
from ...methods import SGD
from ...problems import IID, Problem
from ...runs.naming import LR_SETTING, value_key
from ...util.arguments import quoted
from ...util.credentials import hide_named
from ...util.labels import label, optimizer_class
from ...util.numeric import nearest_whole
from ...util.plain_classes import rebuild
from ...util.signatures import signature_of
from .one_machine import ONE_MACHINE, alone, needs_several_workers

Settings = tuple[tuple[str, Any], ...]
"""Names such as "method.local_steps" or "optimizer.momentum", and their values."""
Space = dict[str, list[Any] | Range]
"""The values to try for each tuned setting."""
MISSING = object()
BATCH_SIZE = "problem.batch_size"
_NOT_VARIABLE = {
    "method": "list the methods themselves, or vary a setting such as method.local_steps",
    LR_SETTING: "it is tuned, so list its values as rates",
    "seed": "results are averaged over the seeds, so list its values as seeds",
    "evaluate_on": "it tunes on the validation set and reports on the test set",
}
"""The settings that cannot be varied, with the advice for the error message."""


class Variant(NamedTuple):
    """One combination of the varied settings, with the value of each as text.

    `experiment` has all but the `method_settings`, which apply to each method that has them.
    """

    values: Mapping[str, str]
    experiment: Experiment
    method_settings: Settings = ()


Varying = Mapping[str, Sequence[Any]] | Sequence[Variant]
"""The values of each varied setting, or the combinations that the command line has built."""


class Candidate(NamedTuple):
    """A method with one combination of the varied settings. Each is tuned separately."""

    label: str
    method: Method
    values: Mapping[str, str]
    experiment: Experiment
    selection: tuple[float, Settings] | None = None
    """The learning rate and other tuned values, if they come from an earlier comparison."""
    notes: Sequence[str] = ()
    """The notes to save with its final runs."""


def build_candidates(
    methods: Mapping[str, Method],
    experiment: Experiment,
    varying: Varying,
    *,
    one_machine: bool,
) -> dict[str, Candidate]:
    """Return every method with every combination of the varied settings, by a unique name.

    Raises:
        ValueError: if a setting cannot be varied, or its values are invalid.
    """
    if isinstance(varying, Mapping):
        check_varied(varying)
        for name in (name for name in varying if name.partition(".")[0] not in vars(experiment)):
            hint = full_name_hint(
                name, vars(experiment), *({"method": m} for m in methods.values())
            )
            raise ValueError(f"Experiment has no setting {name!r}{hint}")
        for name, values in varying.items():
            if not hasattr(values, "__len__"):
                raise ValueError(f"the values of {name} are {quoted(values)}; pass a list")
        shared = {name: v for name, v in varying.items() if not name.startswith("method.")}
        variants = [
            Variant(texts, replaced(experiment, dict(settings)))
            for settings, texts in _combinations(shared)
        ]
        varying = with_method_settings(
            variants, {n: varying[n] for n in varying if n not in shared}
        )
    candidates = [_apply_variant(*named, each) for named, each in product(methods.items(), varying)]
    if one_machine:
        candidates += map(_one_machine, varying)
    by_key = {
        ", ".join([each.label, *starmap(value_key, each.values.items())]): each
        for each in candidates
    }
    for setting in varying[0].values:
        if not any(setting in candidate.values for candidate in by_key.values()):
            hint = _period_hint(setting, methods.values())
            raise ValueError(
                f"cannot vary {setting}; it is not a setting of {', '.join(methods)}{hint}"
            )
    return by_key


def _period_hint(setting: str, methods: Iterable[Method]) -> str:
    known = [name for method in methods for name in vars(method)]
    return period_hint(setting.removeprefix("method."), known)


def with_method_settings(
    variants: Sequence[Variant], values: Mapping[str, Sequence[Any]]
) -> list[Variant]:
    """Combine each variant with all `values` of settings such as "method.local_steps"."""
    return [
        Variant({**variant.values, **texts}, variant.experiment, settings)
        for variant, (settings, texts) in product(variants, _combinations(values))
    ]


def _combinations(values: Mapping[str, Sequence[Any]]) -> list[tuple[Settings, dict[str, str]]]:
    """Return each combination of the values, and the same as text."""
    shown = ([hide_named(name, value) for value in values[name]] for name in values)
    names = [value_names(listed) for listed in shown]
    for name, texts in zip(values, names, strict=True):
        _require_distinct(name, texts)
    rows = zip(product(*values.values()), product(*names), strict=True)
    return [
        (tuple(zip(values, row, strict=True)), dict(zip(values, texts, strict=True)))
        for row, texts in rows
    ]


def _apply_variant(name: str, method: Method, variant: Variant) -> Candidate:
    """Return the method with those of a variant's settings that it has."""
    values = dict(variant.values)
    for setting, value in variant.method_settings:
        if get_method_setting(method, setting) is MISSING:
            del values[setting]
        elif re.search(rf"\b{setting.rpartition('.')[2]}=", name):
            raise ValueError(f"{setting} is both varied and set in {name}; remove one of them")
        else:
            method = replace_nested(method, setting.removeprefix("method."), value)
    return Candidate(name, method, values, variant.experiment)


def _one_machine(variant: Variant) -> Candidate:
    """Return the baseline of a variant. It has only the values that apply to one machine."""
    base = variant.experiment
    experiment = dataclasses.replace(
        base, method=SGD(), cluster=alone(base.cluster), partition=IID()
    )
    values = {
        name: text
        for name, text in variant.values.items()
        if not (name.startswith("method.") or needs_several_workers(name))
    }
    return Candidate(ONE_MACHINE, experiment.method, values, experiment)


def check_varied(names: Iterable[str], *, is_tuned: bool = True) -> None:
    """Raise ValueError for a setting that a comparison sets itself."""
    for name in names:
        if name == LR_SETTING and not is_tuned:
            raise ValueError(
                f"a comparison cannot vary {name}, and this one does not tune it; to see the "
                f"result of each value, run a sweep over {name} in another directory"
            )
        if advice := _NOT_VARIABLE.get(name):
            raise ValueError(f"a comparison cannot vary {name}; {advice}")


def _require_distinct(setting: str, names: Sequence[str]) -> None:
    if not names or len(set(names)) < len(names):
        raise ValueError(f"the values of {setting} are {label(names)}; list distinct ones")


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
    return rebuild(
        value, **{name: replace_nested(getattr(value, name), rest, new) if rest else new}
    )


def with_batch_size(problem: Problem, size: Any) -> Problem:
    """Return the problem with another batch size, or raise ValueError."""
    if not isinstance(size := nearest_whole(size), int | np.integer):
        raise ValueError(f"{BATCH_SIZE} is {size!r:.200}; list whole numbers")
    if (config := problem.made_by) is None:
        return replaced(problem, {"batch_size": int(size)})
    # A saved run names the function that made its problem, so that must be given the size.
    if not isinstance(config, dict) or "batch_size" not in config.get("init_args", {}):
        raise ValueError(
            f"cannot tune {BATCH_SIZE}, since {config_name(config)} has no such argument; make the "
            "problem in a function with an argument such as `batch_size: int = 64`"
        )
    config = config | {"init_args": config["init_args"] | {"batch_size": int(size)}}
    return experiment_of({"method": "AsyncSGD", "problem": config}, f"{BATCH_SIZE}={size}").problem


def settings_as_text(settings: Settings) -> dict[str, str]:
    """Return each setting's value as text."""
    return {name: label(hide_named(name, value)) for name, value in settings}


def has_setting(entry: Candidate, setting: str) -> bool:
    """Return whether a row has a setting that can be tuned with its learning rate."""
    owner, _, path = setting.partition(".")
    if owner == "method" and path:
        return get_method_setting(entry.method, setting) is not MISSING
    if owner == "schedule":
        names = setting_names({owner: entry.experiment.schedule})
        return setting in names and path not in ("factory", "factory.optimizer")
    if setting == BATCH_SIZE:
        return not entry.experiment.full_batch
    arguments = signature_of(optimizer_class(entry.experiment.optimizer)).parameters
    return owner == "optimizer" and path in arguments.keys() - {"lr", "params"}


def search_spaces(
    over: Mapping[str, Sequence[Any] | Range], entries: Mapping[str, Candidate], *, timed: bool
) -> dict[str, Space]:
    """Return each candidate's search space: the tuned settings (`over`) that it has.

    `timed` is whether tuning is for the time to the target.

    Raises:
        ValueError: if a setting belongs to no candidate, is also varied, or lacks distinct values.
    """
    by_entry: dict[str, Space] = {name: {} for name in entries}
    for setting, values in over.items():
        if any(setting in entry.values for entry in entries.values()):
            raise ValueError(f"{setting} is both tuned and varied; remove one of them")
        applies_to = [name for name, entry in entries.items() if has_setting(entry, setting)]
        if not applies_to:
            parts = (vars(each.experiment) | {"method": each.method} for each in entries.values())
            hint = full_name_hint(setting.removeprefix("schedule."), *parts)
            hint = hint or _period_hint(setting, (each.method for each in entries.values()))
            raise ValueError(
                f"cannot tune {setting}; name a setting that the method, optimizer or schedule "
                f"has, or {BATCH_SIZE} without full_batch; give "
                f"learning rates as rates{hint}"
            )
        if not isinstance(values, Range):
            _require_distinct(setting, list(map(label, values)))  # Trials are saved under these.
        has_time_limit = any(entries[name].experiment.budget.seconds for name in applies_to)
        if setting == BATCH_SIZE and (timed or has_time_limit):
            raise ValueError(
                f"cannot tune {setting} {'for time' if timed else 'under a budget in seconds'}, "
                "since a simulated gradient takes equally long at every batch size; tune for the "
                "final value, with a budget in epochs or samples"
            )
        for name in applies_to:
            by_entry[name][setting] = values if isinstance(values, Range) else list(values)
    return by_entry


def count_points(space: Space) -> float:
    """Return the number of combinations, which is infinite if a setting has a range."""
    return math.prod(math.inf if isinstance(each, Range) else len(each) for each in space.values())


def equal_grids(
    rates_of: Mapping[str, Sequence[float]], space_of: Mapping[str, Space]
) -> dict[str, list[float]]:
    """Return each method's learning rate grid, such that all methods have equally many trials.

    A method with fewer combinations of other settings gets a finer grid. If one method tunes three
    values of `local_steps` and another tunes nothing else, the second gets three times the rates.
    """
    sizes = {name: int(count_points(space)) for name, space in space_of.items()}
    common_multiple = math.lcm(*sizes.values())
    if min(map(len, rates_of.values())) < 2 and len({*sizes.values()}) > 1:
        raise ValueError(
            "the methods would get different numbers of trials; give at least two learning rates, "
            "or tune only settings that all methods have"
        )

    def finer_grid(rates: Sequence[float], factor: int) -> list[float]:
        spaced = np.geomspace(rates[0], rates[-1], len(rates) * factor)
        return [float(f"{rate:.4g}") for rate in spaced] if factor > 1 else list(rates)

    return {name: finer_grid(rates_of[name], common_multiple // sizes[name]) for name in sizes}
