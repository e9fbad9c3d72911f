"""Find the small variables that the user's code reads.

They are globals, closures, default arguments and class attributes. A larger value is data.
"""

from __future__ import annotations

import dataclasses
import inspect
from argparse import Namespace
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import Dataset

from ...problems.datasets import DatasetSplit
from ..experiment import Experiment
from .definitions import (
    MAX_DEPTH,
    MAX_ITEMS,
    definitions_in,
    is_users,
    is_users_function,
    reached,
    variables_of,
)
from .digest import operations_of, summarize_code, written_members
from .syntax import is_generated

_SCALARS = Number | np.generic | Enum | PurePath | torch.dtype | torch.device | range | None
_COLLECTIONS = list | tuple | set | frozenset | dict
_MAX_TEXT = 4096
_WRITING_METHODS = ("append", "extend", "add", "add_", "copy_", "update", "setdefault")


class Variable(NamedTuple):
    owner: FunctionType | type
    """The function that reads it, or the class that has it."""
    namespace: dict[str, Any] | None
    """The globals that hold it, or None if it is not a global."""
    name: str
    value: Any
    entries: dict[tuple[str, ...], Any]
    """Its small parts that the code names, by their keys. A number has itself under `()`."""


def experiment_variables(experiment: Experiment) -> Iterator[Variable]:
    """Yield the variables of the problem, the optimizer, the method and the schedule."""
    parts = [experiment.problem, experiment.optimizer, experiment.method, experiment.schedule]
    return variables_in(parts)


def variables_in(roots: Iterable[object]) -> Iterator[Variable]:
    """Yield the variables of all of the user's code that these objects reach."""
    return variables_among(list(reached(list(roots), _code_in)))


def forward_code(model: torch.nn.Module) -> list[object]:
    """Return what a model's `forward` reaches, without the methods that it does not call."""
    names = {"forward", "__call__"}

    def called(value: Any) -> Iterator[object]:
        for each in _code_in(value):
            is_method = isinstance(value, type) and isinstance(each, FunctionType)
            if not is_method or getattr(each, "__name__", "") in names:
                yield each

    while True:
        found = list(reached([*model.modules()], called))
        count = len(names)
        names.update(*(summarize_code(f.__code__)[2] for f in found if is_users_function(f)))
        if len(names) == count:
            return found


def stores_in(values: list[object]) -> set[str]:
    """Return the names that the user's functions assign to, and "[]" if one changes a container."""
    found = set[str]()
    for function in filter(is_users_function, values):
        for operation, argument in operations_of(function.__code__):
            if operation in ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR"):
                found.add(argument)
            elif operation == "STORE_SUBSCR" or argument in _WRITING_METHODS:
                found.add("[]")
    return found


def _code_in(value: Any) -> Iterator[object]:
    """Yield the `definitions_in` a value, and the callables and datasets that it holds."""
    if isinstance(value, _COLLECTIONS) and len(value) > MAX_ITEMS:
        return
    yield from definitions_in(value)
    if isinstance(value, FunctionType):
        held = [each for _, _, each in (*variables_of(value), *_defaults_of(value))]
    elif isinstance(value, _COLLECTIONS):
        held = value.values() if isinstance(value, dict) else value
    else:
        held = () if isinstance(value, type) else attributes_of(value).values()
    for each in held:
        may_hold_code = isinstance(each, _COLLECTIONS | Dataset | DatasetSplit)
        if may_hold_code or callable(each) or _is_users_object(each):
            yield each


def variables_among(values: list[object]) -> Iterator[Variable]:
    """Yield the variables of the user's functions and classes among these values."""
    functions = [f for f in values if is_users_function(f) and not is_generated(f.__code__)]
    names = {name for function in functions for name in _names_in(function.__code__)}
    found: list[tuple[Any, ...]] = [
        (function, *each)
        for function in functions
        for each in (*variables_of(function), *_defaults_of(function))
    ]
    for cls in (each for each in values if isinstance(each, type) and is_users(each.__module__)):
        members = written_members(cls).items()
        found += [(cls, None, *pair) for pair in members if _is_named(pair[0], cls, names)]
    for owner, namespace, name, value in found:
        entries = {} if name.startswith("__") else dict(_entries(name, value, names))
        if entries:
            yield Variable(owner, namespace, name, value, entries)


def _defaults_of(function: FunctionType) -> list[tuple[None, str, object]]:
    names = reversed(function.__code__.co_varnames[: function.__code__.co_argcount])
    defaults = dict(zip(names, reversed(function.__defaults__ or ()), strict=False))
    return [(None, *pair) for pair in (defaults | (function.__kwdefaults__ or {})).items()]


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the texts and attributes that code reads, as in "width", "self.width" or "**config"."""
    last: object = None
    for operation, argument in operations_of(code):
        if isinstance(argument, CodeType):
            yield from _names_in(argument)
        elif operation == "DICT_MERGE":
            yield f"**{last}"
        elif isinstance(argument, str):
            if operation == "LOAD_ATTR":
                yield f"self.{argument}" if last == "self" else argument
            elif operation == "LOAD_CONST":
                yield argument
            last = argument


def _is_named(key: str, cls: type, names: Collection[str]) -> bool:
    """A layer's `self.out` does not name `args.out`, whose class has no methods of the user's."""
    members = (member for member in vars(cls).values() if is_users_function(member))
    has_methods = not all(is_generated(each.__code__) for each in members)
    is_setting = key in getattr(cls, "__constants__", ())  # As for a module of PyTorch's.
    return key in names or is_setting or (has_methods and f"self.{key}" in names)


def _entries(
    name: str, value: Any, names: Collection[str], keys: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], Any]]:
    members = members_of(value)
    if members is None:
        # A function or class under another name is a choice, as in `activation = nn.ReLU`.
        is_choice = inspect.isroutine(value) or isinstance(value, type)
        if (is_choice and getattr(value, "__name__", name) != name) or is_small(value):
            yield keys, value
    elif len(keys) <= MAX_DEPTH:
        for key, item in members.items():
            if f"**{name}" in names or _is_named(key, type(value), names):
                yield from _entries(key, item, names, (*keys, key))


def members_of(value: Any) -> dict[str, Any] | None:
    """Return the entries of a namespace, an object of the user's or a dict with text as keys."""
    if isinstance(value, dict):
        return value if len(value) <= MAX_ITEMS and {*map(type, value)} == {str} else None
    if isinstance(value, torch.nn.Module):
        return {name: item for name, item in vars(value).items() if name != "training"}
    if isinstance(value, Namespace | SimpleNamespace) or _is_users_object(value):
        return attributes_of(value) or None
    return None


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes without calling its `__getattr__`, which may raise anything."""
    with suppress(AttributeError):
        return object.__getattribute__(value, "__dict__")
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()
    names = [field.name for field in fields] or getattr(type(value), "_fields", ())
    return {name: getattr(value, name, None) for name in names}


def _is_users_object(value: object) -> bool:
    return not isinstance(value, type | Enum) and is_users(type(value).__module__)


def is_small(value: Any, depth: int = 0) -> bool:
    if isinstance(value, torch.Tensor):
        return not torch.nn.parameter.is_lazy(value) and value.numel() <= MAX_ITEMS
    if isinstance(value, np.ndarray):
        return value.size <= MAX_ITEMS and not value.dtype.hasobject
    if isinstance(value, _COLLECTIONS):
        items = value.values() if isinstance(value, dict) else value
        is_short = depth <= MAX_DEPTH and len(value) <= MAX_ITEMS
        return is_short and all(is_small(item, depth + 1) for item in items)
    return isinstance(value, _SCALARS) or (isinstance(value, str) and len(value) <= _MAX_TEXT)
