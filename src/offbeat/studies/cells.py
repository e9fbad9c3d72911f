"""Compute the settings of each run (cell) of a study, and the key under which it is cached.

A run's settings merge several layers. In increasing priority, they come from the study, values
reused from an earlier part, the part, each axis of its grid, tuning, and the user's overrides.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..experiments.inputs import Inputs
from ..experiments.runs import versions
from ..util.call_syntax import config_of, is_call
from .expressions import substitute
from .grid import select_one, short
from .runners import runner_named
from .schema import Point, Settings, Study, StudyError

_USER_FILE = re.compile(r"^[^()]+\.py(?=:\w)")


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One run of a study."""

    part: str
    point: Point
    seed: int
    runner: str
    settings: Settings
    variables: dict[str, Any]

    @functools.cached_property
    def inputs(self) -> Inputs:
        """The checksums of the files, code and data that the settings refer to."""
        return runner_named(self.runner).inputs(self.settings)

    @functools.cached_property
    def key(self) -> str:
        """A digest of everything that determines the result. Labels are not included."""
        return digest([self.settings_key, self.inputs]) if self.inputs else self.settings_key

    @functools.cached_property
    def settings_key(self) -> str:
        """The key without the inputs, which version 0.2.0 used for all cells."""
        settings = _map_files(self.settings, lambda path: path.is_file() and _sha256(path))
        release = [versions()[name] for name in ("offbeat", "torch")]
        return digest([self.runner, self.seed, sorted(settings.items()), release])


def digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, default=str).encode()).hexdigest()[:12]


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _map_files(value: Any, replace: Callable[[Path], object]) -> Any:
    """Replace the path in every `file.py:name` within a value, where `replace` has a result."""
    if isinstance(value, dict):
        return {key: _map_files(item, replace) for key, item in value.items()}
    if isinstance(value, list):
        return [_map_files(item, replace) for item in value]
    if isinstance(value, str) and (match := _USER_FILE.match(value)):
        return f"{replace(Path(match[0])) or match[0]}{value[match.end() :]}"
    return value


def beside(study: Study, value: Any) -> Any:
    """Resolve `file.py:name` relative to the study file, if the file is there."""
    folder = study.path.parent
    return _map_files(value, lambda path: (folder / path).is_file() and (folder / path).resolve())


def canonical(name: str) -> str:
    """Return one spelling for settings that have two."""
    return "workers" if name == "cluster.workers" else name


class Planner:
    """Builds cells from a study and the values tuned so far."""

    def __init__(self, study: Study) -> None:
        self.study = study
        self.used_variables = set[str]()
        self._tuned: dict[tuple[Any, ...], Settings] = {}

    def tuned(self, part: str, point: Point) -> Settings:
        """Return the values selected for a point."""
        return self._tuned[part, *point.values()]

    def set_tuned(self, part: str, point: Point, values: Settings) -> None:
        """Record the values selected for a point."""
        self._tuned[part, *point.values()] = values

    def layers(self, name: str, point: Point) -> list[Settings]:
        """Return the settings of the part and of each axis, in increasing priority."""
        part = self.study.parts[name]
        return [part.settings] + [
            values[point[axis]]
            if isinstance(values, dict)
            else self._settings_in(name, {axis: point[axis]})
            for axis, values in part.axes.items()
        ]

    def cell(self, name: str, point: Point, seed: int, trial: Settings | None = None) -> Cell:
        """Return a reported run, or a validation run with the values of `trial`."""
        study, part = self.study, self.study.parts[name]
        runner = runner_named(part.runner)
        point_layers = self.layers(name, point)
        source = self.reuse_source(name, point)
        reused = self.tuned(*source) if source else {}
        tuned = self.tuned(name, point) if trial is None else trial
        layers = [study.settings, self._settings_in(name, reused), *point_layers]
        layers.append(self._settings_in(name, tuned))
        if trial is not None:
            layers += [part.tune.settings, runner.validation]
        overrides = self._settings_in(name, study.overrides)
        variables: dict[str, Any] = {"seed": seed}
        for layer in (study.settings, *point_layers):
            variables |= mapping_in(layer, "let")
        variables |= study.variables
        variables |= {short(key): value for key, value in (reused | point | tuned).items()}
        variables = {key: unquoted(value) for key, value in variables.items()}
        settings: Settings = {}
        # Track the settings that depend on the grid point or on tuning.
        varied = {*point, *tuned, *(key for layer in point_layers[1:] for key in layer)}
        for layer in (*layers, overrides):
            for key in sorted(layer.keys() - {"tune", "reuse", "let"}):
                used = set[str]()
                value = beside(study, substitute(layer[key], variables, used))
                self.used_variables |= used
                if not used.isdisjoint(map(short, (*point, *tuned))):
                    varied.add(key)
                if isinstance(value, str) and is_call(value):
                    # `Method(x=1)` replaces a `method.x` from a lower layer.
                    for argument in config_of(value).get("init_args", {}):
                        settings.pop(f"{key}.{argument}", None)
                settings[canonical(key)] = value
        if "seed" in settings:
            raise StudyError("a study sets the seed of each run; use `seeds` to set their number")
        settings = {key: value for key, value in settings.items() if value is not None}
        if overridden_prefixes := tuple(f"{key}." for key in overrides):
            # An overridden class may lack settings that the study gives its own, so drop those.
            # Keep any that vary, because the labels of the results would otherwise be false.
            fixed = settings.keys() - overrides.keys() - varied
            optional = {key for key in fixed if key.startswith(overridden_prefixes)}
            optional |= overrides.keys() & {"problem.data_dir"}  # Synthetic problems have none.
            settings = runner.without_unsupported(settings, optional)
        return Cell(
            part=name,
            point=point,
            seed=seed,
            runner=part.runner,
            settings=settings,
            variables=variables,
        )

    def _settings_in(self, name: str, values: Settings) -> Settings:
        """Drop the entries that are only variables."""
        runner = runner_named(self.study.parts[name].runner)
        return {key: value for key, value in values.items() if runner.accepts(key)}

    def reuse_source(self, name: str, point: Point) -> tuple[str, Point] | None:
        """Return the part and point whose tuned values a point reuses, if any."""
        layers = self.layers(name, point)
        selector = {k: v for layer in layers for k, v in mapping_in(layer, "reuse").items()}
        if not selector:
            return None
        source, order = self.study.part_of(selector), list(self.study.parts)
        if order.index(source) >= order.index(name):
            raise StudyError(f"reuse must name an earlier part, got {source!r}")
        return source, select_one(self.study, selector, point)


def unquoted(value: Any) -> Any:
    """Read a quoted number as a number; otherwise "4" * 2 would be "44"."""
    for kind in (int, float) if isinstance(value, str) else ():
        with suppress(ValueError):
            return kind(value)
    return value


def mapping_in(layer: Settings, key: str) -> Settings:
    """Return the `tune`, `reuse` or `let` entry of some settings."""
    value = layer.get(key, {})
    if not isinstance(value, dict):
        raise StudyError(f"{key} must be a mapping, got {value!r}")
    return {str(name): item for name, item in value.items()}
