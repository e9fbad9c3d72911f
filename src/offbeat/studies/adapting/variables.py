"""Change the `let` constants of a study, and with them every setting that uses them."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Any

from ..cells import canonical, mapping_in
from ..grid import short
from ..runners import runner_named
from ..schema import Settings, Study, StudyError, unknown

_VARIABLE = re.compile(r"\{\{\s*(\w+)\s*\}\}")
_LIMITS = {"budget.samples", "budget.epochs", "budget.seconds"}


def labelled_layers(study: Study, part: str) -> Iterator[Settings]:
    """Yield the settings of a part's arms and labelled axis values."""
    for values in study.parts[part].axes.values():
        yield from values.values() if isinstance(values, dict) else ()


def constants(study: Study) -> Settings:
    """Return the variables that can be set, with the first value that the study gives each."""
    found: Settings = {}
    for layer in _shared_layers(study):
        found |= {k: v for k, v in mapping_in(layer, "let").items() if k not in found}
    varied = _varied(study)
    return {name: value for name, value in found.items() if name not in varied}


def with_variables(study: Study, values: Settings) -> Study:
    """Return the study with these variable values, and with those that its overrides imply.

    If the study sets `budget.epochs: "{{ epochs }}"`, overriding that setting changes `epochs`, so
    that the schedule follows.

    Raises:
        StudyError: If the study lacks a variable or varies it, or a value has the wrong type.
    """
    known, overrides = constants(study), {canonical(k): v for k, v in study.overrides.items()}
    for name in overrides.keys() & known.keys():
        if not _is_setting(study, name):
            raise StudyError(f"{name} is a variable; use --set {name}={overrides[name]}")
    for name in values.keys() - known.keys():
        layers = (layer for part in study.parts for layer in labelled_layers(study, part))
        if name in _varied(study) or any(name in layer for layer in layers):
            raise StudyError(
                f"{name} cannot be set because the study varies it; edit a copy (see --print)"
            )
        if _is_setting(study, name):
            raise StudyError(f"{name} is a setting, not a variable; use --{name} {values[name]}")
        raise unknown("variable", name, known)
    chosen = {name: _like(name, value, known[name]) for name, value in values.items()}
    for layer in _shared_layers(study):
        for key, template in layer.items():
            match = _VARIABLE.fullmatch(template) if isinstance(template, str) else None
            if match and match[1] in known and canonical(key) in overrides:
                name, given = match[1], overrides[canonical(key)]
                if given in (None, "null"):
                    continue
                value = _like(name, given, known[name])
                if chosen.setdefault(name, value) != value:
                    raise StudyError(f"--{key} {given} conflicts with {name}={chosen[name]}")
    changes = study.changes + _other_limits(study)
    return study.model_copy(update={"variables": chosen, "changes": changes})


def _is_setting(study: Study, name: str) -> bool:
    return any(runner_named(part.runner).accepts(name) for part in study.parts.values())


def _other_limits(study: Study) -> list[str]:
    """Name the study's limits that can end a run before a limit that the user added."""
    own = {key for layer in _shared_layers(study) for key in _LIMITS if layer.get(key)}
    added = _LIMITS & study.overrides.keys() - own
    return [
        f"Runs also stop at the study's {key}; --{key} null removes that limit."
        for key in sorted(own - study.overrides.keys())
        if added
    ]


def _shared_layers(study: Study) -> list[Settings]:
    return [study.settings, *(part.settings for part in study.parts.values())]


def _varied(study: Study) -> set[str]:
    """Return the names that differ between the runs of some part."""
    names = set[str]()
    for name, part in study.parts.items():
        names.update(map(short, (*part.axes, *part.tune.over)))
        for layer in labelled_layers(study, name):
            names.update(mapping_in(layer, "let"), map(short, mapping_in(layer, "tune")))
    return names


def _like(name: str, value: Any, default: Any) -> Any:
    """Convert a value from the command line to a number, if the variable is one."""
    if type(default) not in (int, float):
        return value
    try:
        number = float(value)
    except (TypeError, ValueError):
        number = math.nan
    if not math.isfinite(number):
        raise StudyError(f"{name} is {value!r}; it must be a number, such as {default}")
    return int(number) if number.is_integer() and isinstance(default, int) else number
