"""Build an experiment for each combination of the values that `sweep` or `compare` is given."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from jsonargparse import ArgumentParser

from ..experiments.config import build, resolve
from ..experiments.experiment import Experiment
from ..experiments.parsing.assignments import with_overrides
from ..experiments.parsing.command_options import Arguments
from ..methods.names import with_class_names
from ..sweep.cells import Cell, cell_name, check_cells, check_over
from ..sweep.results import SEED
from ..util.call_syntax import config_of, is_call, nearest, setting_name
from .errors import UsageError
from .parsers import named_values


def field_name(option: str) -> str:
    """Return the full name of the setting that an option sets."""
    name = setting_name(option.strip().removeprefix("--"))
    return "cluster.workers" if name == "workers" else name


def listed_values(option: str, given: Sequence[str]) -> dict[str, list[str]]:
    """Parse options of the form `NAME=VALUES` into each setting's values, as text."""
    over: dict[str, list[str]] = {}
    known = [f.name for f in dataclasses.fields(Experiment)]
    for text in given:
        name, values = named_values(option, text)
        name = field_name(name)
        head = name.partition(".")[0]
        if head not in known:
            hint = nearest(head, known, f"; choose from {', '.join(known)}")
            raise UsageError(f"{option} {name}: an experiment has no field {head}{hint}")
        if name in over:
            raise UsageError(f"{option} {name} is given twice; list all its values in one option")
        over[name] = list(map(with_class_names, values)) if name == "method" else values
    check_over(over, option)
    return over


def cells_of(
    option: str,
    over: Mapping[str, Sequence[str]],
    parser: ArgumentParser,
    arguments: Arguments,
    ignored: Sequence[str] = (),
    **given: Any,
) -> list[Cell]:
    """Return a cell for each combination of the values in `over`, which override `arguments`."""
    cells: list[Cell] = []
    # Parsing a cell is slower than simulating a replica. The optimizer and the seed do not depend
    # on other settings, so each is parsed once. Replicas also need to share one problem object.
    heads = [name.partition(".")[0] for name in over]
    parts = [head if head in ("optimizer", SEED) else "other" for head in heads]
    known: dict[tuple[str, ...], Experiment] = {}
    for chosen in itertools.product(*over.values()):
        values = dict(zip(over, chosen, strict=True))
        keys = [
            (wanted, *(v for v, part in zip(chosen, parts, strict=True) if part == wanted))
            for wanted in ("other", "optimizer", SEED)
        ]
        if new := [key for key in keys if key not in known]:
            options = with_overrides(arguments.options, values)
            parsed = resolve(parser, Arguments(arguments.files, options), ignored=ignored)
            known |= dict.fromkeys(new, build(parser, parsed, **given))
            _require_no_conflict(values, dict(arguments.options), option)
        base, tuned, seeded = (known[key] for key in keys)
        experiment = dataclasses.replace(base, optimizer=tuned.optimizer, seed=seeded.seed)
        cells.append(Cell(name=cell_name(values), values=values, experiment=experiment))
    return check_cells(cells)


def _require_no_conflict(
    values: Mapping[str, str], options: Mapping[str, Any], option: str
) -> None:
    """Reject `--over 'optimizer=Adam(lr=0.1)' --optimizer.lr 0.2`, which would misname the cell."""
    for name, value in values.items():
        for setting in config_of(value).get("init_args", {}) if is_call(value) else ():
            if f"{name}.{setting}" in options:
                raise UsageError(
                    f"--{name}.{setting} conflicts with {option} {name}={value}; remove one of them"
                )
