"""Build an experiment for each combination of the values that `sweep` or `compare` is given.

Each combination is a *cell*: `--over seed=0,1 --over workers=2,4` has four.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from jsonargparse import ArgumentParser
from torch.utils.data import Subset, TensorDataset

from ..experiments.budget_rule import say_rule_of_files
from ..experiments.config import DEFAULTS, build, resolve
from ..experiments.experiment import Experiment
from ..experiments.overrides import full_name_hint
from ..experiments.parsing.assignments import with_overrides
from ..experiments.parsing.command_options import EXPERIMENT_FIELDS, Arguments
from ..grid.cell_names import cell_name
from ..methods import METHODS
from ..methods.names import with_class_names
from ..problems import Problem, Split, Supervised
from ..results.sweeps.row import SEED
from ..simulator.building import default_parts
from ..sweep.cells import Cell, check_cells, check_swept_values
from ..util.call_syntax import call_to_config, did_you_mean, is_call, setting_name
from ..util.credentials import hide_credentials, hide_named
from .errors import UsageError
from .parsers import split_name_and_values

PROBLEM_FIELDS = ("problem", "data_version")
"""The fields of an experiment that determine its problem."""


def field_name(option: str) -> str:
    """Return the full name of an option's setting, such as `cluster.workers` for `--workers`."""
    name = setting_name(option.strip().removeprefix("--"))
    return "cluster.workers" if name == "workers" else name


def parse_setting_values(option: str, given: Sequence[str]) -> dict[str, list[str]]:
    """Parse options of the form `NAME=VALUES` into each setting's values, as text."""
    over: dict[str, list[str]] = {}
    fields = list(EXPERIMENT_FIELDS)
    for text in given:
        name, values = split_name_and_values(option, text)
        name = field_name(name)
        field = name.partition(".")[0]
        if field not in fields:
            hint = did_you_mean(field, fields, f"; choose from {', '.join(fields)}")
            hint = (
                full_name_hint(name, default_parts(), *({"method": m()} for m in METHODS.values()))
                or hint
            )
            raise UsageError(f"{option} {name}: an experiment has no field {field}{hint}")
        if name in over:
            raise UsageError(f"{option} {name} is given twice; list all its values in one option")
        over[name] = list(map(with_class_names, values)) if name == "method" else values
    shown = {name: [hide_named(name, text) for text in over[name]] for name in over}
    check_swept_values(hide_credentials(shown), option)
    return over


def build_cells(
    option: str,
    over: Mapping[str, Sequence[str]],
    parser: ArgumentParser,
    arguments: Arguments,
    ignored: Sequence[str] = (),
    defaults: dict[str, Any] = DEFAULTS,
    **given: Any,
) -> list[Cell]:
    """Return a cell for each combination of the values in `over`, which override `arguments`.

    Args:
        option: "--over" or "--varying", for error messages.
        ignored: Keys of config files that the caller handles itself.
        given: Values for the fields of `Experiment` that the parser skips.
    """
    cells: list[Cell] = []
    # Parse as few cells as possible: parsing can take longer than simulating, and replicas must
    # share one problem object. The settings form three independent groups: the optimizer, the seed
    # and all others. A cell with no new values in any group is assembled from earlier cells.
    fields = [name.partition(".")[0] for name in over]
    groups = [field if field in ("optimizer", SEED) else "other" for field in fields]
    built: dict[tuple[str, ...], Experiment] = {}
    problems: dict[tuple[str, ...], Problem] = {}
    for combination in itertools.product(*over.values()):
        values = dict(zip(over, combination, strict=True))
        # One key per group, such as ("other", "4"), ("optimizer", "0.1") and ("seed", "0").
        keys = [
            (wanted, *(v for v, group in zip(combination, groups, strict=True) if group == wanted))
            for wanted in ("other", "optimizer", SEED)
        ]
        if missing := [key for key in keys if key not in built]:
            options = with_overrides(arguments.options, values)
            parsed = resolve(parser, Arguments(arguments.files, options), defaults, ignored=ignored)
            # Each call of the user's function loads the data, so build each problem only once.
            chosen = tuple(v for name, v in values.items() if name.startswith(PROBLEM_FIELDS))
            known = {"problem": problems[chosen]} if chosen in problems else {}
            experiment = build(parser, parsed, **given | known)
            say_rule_of_files(experiment, arguments.files)
            problems[chosen] = experiment.problem
            _share_equal_data(experiment.problem, next(iter(problems.values())))
            built |= dict.fromkeys(missing, experiment)
            _require_no_conflict(values, dict(arguments.options), option)
        base, for_optimizer, for_seed = (built[key] for key in keys)
        experiment = dataclasses.replace(
            base, optimizer=for_optimizer.optimizer, seed=for_seed.seed
        )
        shown = hide_credentials(values)
        cells.append(Cell(name=cell_name(shown), values=shown, experiment=experiment))
    return check_cells(cells)


def printed_arguments(given: Arguments, over: Mapping[str, Sequence[str]]) -> Arguments:
    """Return the arguments for `--print_config`, whose output must give the same experiments."""
    # Show one cell. Prefer `SGD` to `SGD(momentum=0.9)`, whose argument `SGD` would inherit.
    first = {name: min(values, key=is_call) for name, values in over.items()}
    # A swept class discards the settings in a file, so sweep those too, with one value.
    within = tuple(f"{name}." for name in over)
    fixed = {n: value for n, value in given.options if n.startswith(within) and n not in over}
    owners = {name.rpartition(".")[0] for name in (*over, *fixed)}
    # Within a class, even a call inherits arguments. Show one only if another setting needs it.
    first = {n: v for n, v in first.items() if "." not in n or not is_call(v) or n in owners}
    swept = [("over", f"{name}={value}") for name, value in fixed.items()]
    return Arguments(given.files, [*with_overrides(given.options, first), *swept])


def _share_equal_data(problem: Problem, first: Problem) -> None:
    """Free a problem's tensors that equal those of the first, as when only the model varies."""
    for ours, theirs in zip(_data_tensors(problem), _data_tensors(first), strict=False):
        kinds = {(tensor.dtype, tensor.device, tensor.stride()) for tensor in (ours, theirs)}
        if len(kinds) == 1 and ours is not theirs and torch.equal(ours, theirs):
            ours.data = theirs.data


def _data_tensors(problem: Problem) -> Iterator[torch.Tensor]:
    """Yield the tensors of a problem's datasets, except those that the user's code may modify."""
    if isinstance(problem, Supervised):
        for split in (problem.train, problem.validation, problem.test):
            dataset: Any = getattr(split, "dataset", None)
            while type(dataset) is Subset:
                dataset = dataset.dataset
            values = dataset.tensors if type(dataset) is TensorDataset else ()
            for value in (split.inputs, split.targets) if type(split) is Split else values:
                if isinstance(value, torch.Tensor) and value.layout == torch.strided:
                    yield value


def _require_no_conflict(
    values: Mapping[str, str], options: Mapping[str, Any], option: str
) -> None:
    """Reject `--over 'optimizer=Adam(lr=0.1)' --optimizer.lr 0.2`, which would misname the cell."""
    for name, value in values.items():
        for setting in call_to_config(value).get("init_args", {}) if is_call(value) else ():
            if f"{name}.{setting}" in options:
                raise UsageError(
                    f"--{name}.{setting} conflicts with {option} {name}={value}; remove one of them"
                )
