"""Follow the imports that a function uses, including the lazy ones of Python 3.15."""

import dis
import types
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType

from .user_code import is_user_file

_LAZY_IMPORT = getattr(types, "LazyImportType", None)


def resolve_imports(function: FunctionType) -> list[str]:
    """Finish the imports that a function names, and return those that may be the user's modules.

    Until its first use, a lazily imported global holds a placeholder. Checksums would miss the code
    behind it, and change as the function runs. A module that is not installed stays a placeholder.
    """
    namespace, modules = function.__globals__, list[str]()
    for name, *attributes in dotted_names(function.__code__):
        with suppress(ImportError):
            value = namespace.get(name)
            if _LAZY_IMPORT and type(value) is _LAZY_IMPORT:
                value = namespace[name] = _LAZY_IMPORT.resolve(value)
            while isinstance(value, ModuleType) and _may_be_users(value):
                modules.append(value.__name__)
                value = getattr(value, attributes.pop(0), None) if attributes else None
    return modules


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
