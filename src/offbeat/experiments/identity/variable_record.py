"""The checksums of variables in a run's record, and the rules for comparing them.

No value is stored. "variables" has those that kept their values throughout the run, and "forward"
those that the model's `forward` reads, as they were at the end. "rounded" names the ones that
another processor may compute differently.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath, PurePosixPath, PureWindowsPath
from typing import Any

import numpy as np
import torch

from ...util.credentials import hide_credentials, is_credential
from ..experiment import Experiment
from .digest import Digester, crc
from .inputs import Inputs, combine_checksums, describe_change, differing_names
from .variables import Variable, experiment_variables, forward_code, stores_in, variables_among

_DEVICE = re.compile(r"(cpu|cuda|mps|xpu)(:\d+)?")


def variable_checksums(experiment: Experiment) -> Inputs:
    """Return a checksum for each variable, by a name such as "args.width" or "p in Net.forward"."""
    return _checksums(_named(experiment_variables(experiment)))


def record_variables(
    start: Inputs, experiment: Experiment, model: torch.nn.Module
) -> dict[str, Any]:
    """Return the entries of the record of a run that began with these `variable_checksums`."""
    named = list(_named(experiment_variables(experiment)))
    end = _checksums(named)
    forward = _checksums(_named(variables_among(forward_code(model))))
    return {
        "variables": {name: end[name] for name in end if start.get(name) == end[name]},
        # The others belong to one instance of the model.
        "forward": {name: forward[name] for name in forward if name in end},
        "rounded": sorted({name for name, value in named if _is_rounded(value)}),
    }


def differing_variables(
    one: Mapping[str, Any], other: Mapping[str, Any], seeds: tuple[int, int]
) -> list[str]:
    """Return the variables in which the records of two runs differ, unless they hold the seeds."""
    ours = one.get("variables", {})
    theirs = other.get("variables", {})
    ignored = () if one.get("processor") == other.get("processor") else one.get("rounded", ())
    return [
        name
        for name in differing_names(ours, theirs)
        if name not in ignored and (ours[name], theirs[name]) != tuple(map(_checksum, seeds))
    ]


def check_forward(record: Mapping[str, Any], model: torch.nn.Module, processor: int) -> str | None:
    """Name the variables that a rebuilt model updates itself, if they changed since its run.

    Raises:
        ValueError: if another variable that its `forward` reads has changed.
    """
    code = forward_code(model)
    stores = stores_in(code)
    named = list(_named(variables_among(code)))
    ignored = () if record.get("processor") == processor else record.get("rounded", ())
    changed = differing_names(record.get("forward", {}), _checksums(named))
    changed = [name for name in changed if name not in ignored]
    # Such as a counter of calls, or a dict that fills with masks.
    state = {
        name
        for name, value in named
        if name.partition(" in ")[0].rpartition(".")[2] in stores
        or ("[]" in stores and (isinstance(value, dict) or name not in record.get("variables", {})))
    }
    change = describe_change([name for name in changed if name not in state])
    if change:
        raise ValueError(
            f"this is not the trained model, since {change} after the run; restore what `forward` "
            "read during the run, or load run.state_dict into a model of your own"
        )
    return describe_change(changed)


def _named(variables: Iterable[Variable]) -> Iterator[tuple[str, Any]]:
    """Yield the entries by name, except for credentials, devices and absolute paths."""
    for variable in variables:
        owner = variable.owner.__qualname__
        for keys, value in variable.entries.items():
            name = ".".join([variable.name, *keys])
            if is_credential(name, value) or _is_place(value):
                continue
            if isinstance(variable.owner, type):
                name = f"{owner}.{name}"
            elif variable.namespace is None:
                name = f"{name} in {owner}"
            yield hide_credentials(name), value


def _is_place(value: object) -> bool:
    if not isinstance(value, str | PurePath | torch.device):
        return False
    text = str(value)
    is_absolute = PurePosixPath(text).is_absolute() or PureWindowsPath(text).is_absolute()
    return is_absolute or _DEVICE.fullmatch(text) is not None


def _is_rounded(value: object) -> bool:
    """Return whether a value has floating-point numbers that were computed, and not written."""
    if isinstance(value, torch.Tensor):
        return value.is_floating_point()
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind == "f"
    if isinstance(value, list | tuple):
        return any(map(_is_rounded, value))
    return isinstance(value, float) and float(f"{value:.6g}") != value


def _checksums(named: Iterable[tuple[str, Any]]) -> Inputs:
    found = defaultdict[str, set[int]](set)
    for name, value in named:
        found[name].add(_checksum(value))
    return combine_checksums(found)


def _checksum(value: Any) -> int:
    if callable(value):  # The bytecode of a function has its own checksum.
        return crc(getattr(value, "__qualname__", ""))
    value = value.item() if isinstance(value, np.generic) else value
    return Digester().digest(hide_credentials(value), files=False)
