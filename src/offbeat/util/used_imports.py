"""Follow the imports that a function uses, including the lazy ones of Python 3.15."""

import dis
import sys
import types
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from types import CodeType, FunctionType, ModuleType
from typing import Any

from .user_code import is_user_file

LAZY_IMPORT: Any = getattr(types, "LazyImportType", None)
"""The type of the placeholder for a lazy import, or None before Python 3.15."""


def resolve_imports(function: FunctionType) -> list[str]:
    """Finish the imports that a function names, and return those that may be the user's modules.

    Until its first use, a lazily imported global holds a placeholder. Checksums would miss the code
    behind it, and change as the function runs. An import that fails stays a placeholder.
    """
    namespace, modules = function.__globals__, list[str]()
    for name, *attributes in dotted_names(function.__code__):
        with suppress(Exception):  # If the function gets as far as this name, it raises the error.
            value = namespace.get(name)
            if type(value) is LAZY_IMPORT:
                value = namespace[name] = LAZY_IMPORT.resolve(value)
            while isinstance(value, ModuleType):
                if _may_be_users(value):
                    modules.append(value.__name__)
                elif not _leads_to_lazy_module(value, attributes):
                    break
                value = getattr(value, attributes.pop(0), None) if attributes else None
    return modules


def _leads_to_lazy_module(package: ModuleType, attributes: list[str]) -> bool:
    """Return whether attributes name a submodule that `lazy import a.b` has yet to import."""
    paths = accumulate([package.__name__, *attributes], "{}.{}".format)
    return any(path in getattr(sys, "lazy_modules", ()) for path in paths)


def reduce_lazy_import(placeholder: object) -> tuple[Any, ...]:
    """Pickle a lazy import that has failed, so that a worker also fails only if it uses it."""
    return _lazy_import, (repr(placeholder).split("'")[1],)  # No attribute has the name.


def _lazy_import(path: str) -> object:
    package, _, name = path.rpartition(".")
    namespace: dict[str, Any] = {}
    exec(f"lazy from {package} import {name}" if package else f"lazy import {name}", namespace)
    return namespace[name]


def _may_be_users(module: ModuleType) -> bool:
    """Return whether a module is the user's, or a folder without `__init__.py`."""
    file = vars(module).get("__file__")
    return is_user_file(file) if file else "__path__" in vars(module)


@lru_cache(maxsize=4096)
def dotted_names(code: CodeType) -> list[list[str]]:
    """Return each global that code or its nested code reads, with the attributes that follow it."""
    names: list[list[str]] = []
    current: list[str] = []
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            current = [instruction.argval]
            names.append(current)
        elif instruction.opname == "LOAD_ATTR":
            current.append(instruction.argval)
        elif instruction.opname != "EXTENDED_ARG":
            current = []
        if isinstance(instruction.argval, CodeType):
            names += dotted_names(instruction.argval)
    return names
