"""Apply `--set NAME=VALUE` to the variables that a study file defines under `let`.

Settings refer to these variables as `{{ NAME }}`. A layer is one mapping of settings in the file:
that of the study, a part, an arm or a labelled axis value.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from ..cells import canonical_name, mapping_in
from ..expressions import variable_of
from ..grid import short_name
from ..runners import runner_named
from ..schema import Settings, Study, StudyError, unknown

_LIMITS = {"budget.samples", "budget.epochs", "budget.seconds"}


def labelled_layers(study: Study, part: str) -> Iterator[Settings]:
    """Yield the settings of a part's arms and labelled axis values."""
    for values in study.parts[part].axes.values():
        yield from values.values() if isinstance(values, dict) else ()


def settable_variables(study: Study) -> Settings:
    """Return the variables that can be set, with the first value that the study gives each."""
    defaults: Settings = {}
    for layer in _shared_layers(study):
        defaults |= {k: v for k, v in mapping_in(layer, "let").items() if k not in defaults}
    varied = _varied_names(study)
    return {name: value for name, value in defaults.items() if name not in varied}


def with_variables(study: Study, values: Settings) -> Study:
    """Return the study with these variable values, and with those that its overrides imply.

    If the study sets `budget.epochs: "{{ epochs }}"`, overriding that setting also sets `epochs`,
    and so updates the other settings that use it, such as a learning rate schedule.

    Raises:
        StudyError: If the study lacks a variable or varies it, or a value has the wrong type.
    """
    defaults = settable_variables(study)
    overrides = {canonical_name(k): v for k, v in study.overrides.items()}
    for name in overrides.keys() & defaults.keys():
        if not _is_setting(study, name):
            raise StudyError(f"{name} is a variable; use --set {name}={overrides[name]}")
    if rejected := values.keys() - defaults.keys():
        name = next(iter(rejected))
        raise _not_settable(study, name, values[name], defaults)
    chosen = {name: _parse_value(name, value, defaults[name]) for name, value in values.items()}
    _add_implied_variables(study, overrides, defaults, chosen)
    changes = study.changes + _remaining_limit_notes(study)
    return study.model_copy(update={"variables": chosen, "changes": changes})


def _not_settable(study: Study, name: str, value: Any, defaults: Settings) -> StudyError:
    """Return the error that explains why `--set` cannot set this name."""
    layers = (layer for part in study.parts for layer in labelled_layers(study, part))
    if name in _varied_names(study) or any(name in layer for layer in layers):
        return StudyError(
            f"{name} cannot be set because the study varies it; edit a copy (see --print)"
        )
    if _is_setting(study, name):
        return StudyError(f"{name} is a setting, not a variable; use --{name} {value}")
    return unknown("variable", name, defaults)


def _add_implied_variables(
    study: Study, overrides: Settings, defaults: Settings, chosen: Settings
) -> None:
    """Add to `chosen` each variable that is the whole value, `{{ name }}`, of an overridden key."""
    for layer in _shared_layers(study):
        for key, template in layer.items():
            name = variable_of(template)
            if name in defaults and canonical_name(key) in overrides:
                override = overrides[canonical_name(key)]
                if override in (None, "null"):
                    continue
                value = _parse_value(name, override, defaults[name])
                if chosen.setdefault(name, value) != value:
                    raise StudyError(f"--{key} {override} conflicts with {name}={chosen[name]}")


def _is_setting(study: Study, name: str) -> bool:
    return any(runner_named(part.runner).accepts(name) for part in study.parts.values())


def _remaining_limit_notes(study: Study) -> list[str]:
    """If the user added a new kind of budget limit, note each of the study's that still applies."""
    study_limits = {key for layer in _shared_layers(study) for key in _LIMITS if layer.get(key)}
    added = _LIMITS & (study.overrides.keys() - study_limits)
    return [
        f"Runs also stop at the study's {key}; --{key} null removes that limit."
        for key in sorted(study_limits - study.overrides.keys())
        if added
    ]


def _shared_layers(study: Study) -> list[Settings]:
    return [study.settings, *(part.settings for part in study.parts.values())]


def _varied_names(study: Study) -> set[str]:
    """Return the names that differ between the runs of some part."""
    names = set[str]()
    for name, part in study.parts.items():
        names.update(map(short_name, (*part.axes, *part.tune.over)))
        for layer in labelled_layers(study, name):
            names.update(mapping_in(layer, "let"), map(short_name, mapping_in(layer, "tune")))
    return names


def _parse_value(name: str, value: Any, default: Any) -> Any:
    """Convert a value from the command line to a number, if the variable is one."""
    if type(default) not in (int, float):
        return value
    try:
        number = float(value)
    except TypeError, ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise StudyError(f"{name} is {value!r:.200}; it must be a number, such as {default}")
    return int(number) if number.is_integer() and isinstance(default, int) else number
