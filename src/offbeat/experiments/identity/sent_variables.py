"""Give a child process the caller's values of the small variables that the user's code reads.

A child imports the user's files again, and so misses what the program has assigned since, as under
its `__main__` guard. Definitions that are sent by value bring their variables along.
"""

from __future__ import annotations

import dataclasses
import inspect
import pickle
import pkgutil
import sys
from argparse import Namespace
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from ...system.main_script import children_import_main
from ...system.pickling import is_sent_by_name
from .definitions import MAX_DEPTH
from .digest import operations_of
from .variables import Variable, is_small, members_of, variables_in

SentVariables = dict[tuple[str, str], bytes]
"""Pickled values, by the name of their module or class and by their own name."""
_UNSENT = object()


class _Entries(NamedTuple):
    """The small entries of a dict, namespace or dataclass. The child keeps its other entries."""

    cls: Any
    values: dict[str, Any]


def variables_to_send(roots: list[object]) -> SentVariables:
    """Return the globals and class attributes that a child would get from an import."""
    found = list(variables_in(roots))
    lazy = {(id(each.namespace), name) for each in found for name in _assigned_with_data(each)}
    sent: SentVariables = {}
    for variable in found:
        holder = holder_name(variable.owner, variable.namespace)
        part = _small_part(variable.value)
        if holder and part is not _UNSENT and (id(variable.namespace), variable.name) not in lazy:
            with suppress(Exception):  # Pickling may raise anything. The child's check follows.
                sent[holder, variable.name] = pickle.dumps(part)
    return sent


def set_variables(sent: SentVariables) -> None:
    """In a child process, assign the result of `variables_to_send`."""
    assign_variables(sent, pickle.loads)


def assign_variables(
    values: Mapping[tuple[str, str], Any], load: Callable[[Any], Any] = lambda value: value
) -> None:
    """In a child process, assign variables by their `holder_name` and their own."""
    for (reference, name), value in values.items():
        if reference.partition(":")[0] not in sys.modules:
            continue  # Its functions came by value, and importing it may have side effects.
        with suppress(Exception):  # An edited file may lack a definition.
            holder = pkgutil.resolve_name(reference)
            _assign(holder, name, load(value))
            if reference == "__main__":
                for namespace in _globals_of_script(holder):
                    namespace[name] = getattr(holder, name)


@contextmanager
def keeping_globals(root: object) -> Generator[None]:
    """Undo the block's assignments to the small globals that `root` reads, such as a counter."""
    found = list(variables_in([root]))
    try:
        yield
    finally:
        for variable in found:
            if variable.namespace is not None:
                variable.namespace[variable.name] = variable.value


def holder_name(owner: object, namespace: dict[str, Any] | None) -> str | None:
    """Name the module or class that has a variable, if a child imports it."""
    if isinstance(owner, type):
        return f"{owner.__module__}:{owner.__qualname__}" if is_sent_by_name(owner) else None
    name = (namespace or {}).get("__name__")
    is_imported = children_import_main() if name == "__main__" else name in sys.modules
    return name if is_imported else None


def _assigned_with_data(variable: Variable) -> list[str]:
    """Return the globals that a function assigns, if one of them is data.

    The others may say that the data is loaded, which does not hold in the child.
    """
    function: Any = variable.owner
    if not inspect.isfunction(function):
        return []
    names = [name for kind, name in operations_of(function.__code__) if kind == "STORE_GLOBAL"]
    has_data = any(_small_part(function.__globals__.get(name)) is _UNSENT for name in names)
    return names if has_data else []


def _small_part(value: Any, depth: int = 0) -> Any:
    """Return a small value, the `_Entries` of a collection of settings, or else `_UNSENT`."""
    members = members_of(value) if depth <= MAX_DEPTH else None
    if members is None:
        is_definition = inspect.isroutine(value) or isinstance(value, type)
        is_importable = is_definition and "<" not in getattr(value, "__qualname__", "")
        return value if is_importable or is_small(value) else _UNSENT
    parts = {name: _small_part(member, depth + 1) for name, member in members.items()}
    small = {name: part for name, part in parts.items() if part is not _UNSENT}
    if isinstance(value, dict | Namespace | SimpleNamespace) or dataclasses.is_dataclass(value):
        return _Entries(type(value), small)
    return value if all(map(is_small, members.values())) else _UNSENT


def _assign(holder: Any, name: str, part: Any) -> None:
    value = part
    if isinstance(part, _Entries):
        value = holder.get(name) if isinstance(holder, dict) else getattr(holder, name, None)
        if type(value) is not part.cls:
            value = part.cls.__new__(part.cls)
        for key, entry in part.values.items():
            _assign(value, key, entry)
    if isinstance(holder, dict):
        holder[name] = value
    elif isinstance(holder, type):
        setattr(holder, name, value)
    else:
        object.__setattr__(holder, name, value)  # A dataclass may be frozen.


def _globals_of_script(script: ModuleType) -> Iterator[dict[str, Any]]:
    """Yield the dict that the script's functions read. A child's module is only a copy of it."""
    classes = [each for each in vars(script).values() if isinstance(each, type)]
    for scope in (script, *classes):
        for member in vars(scope).values():
            function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
            if isinstance(function, FunctionType):
                namespace = getattr(inspect.unwrap(function), "__globals__", {})
                if namespace.get("__name__") == script.__name__:
                    yield namespace
