"""Decide whether worker processes import the program's main script.

They import a script file whose code has the string "__main__", and so repeat its setup. Any other
script is treated like a notebook: workers get its definitions by value.
"""

from __future__ import annotations

import ast
import functools
import os
import sys
import warnings
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.machinery import ModuleSpec

from .shared_files import Reduced

_IS_FORCED = ContextVar("_IS_FORCED", default=False)
"""Whether this thread's workers import the script even if it seems to have no guard."""


def script_file() -> str | None:
    """Return the file of the main module, if a child process can import it."""
    main = sys.modules["__main__"]
    spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    if spec is not None and spec.name.rpartition(".")[2] == "__main__":
        return None  # `multiprocessing` skips a package's __main__.py.
    return file if file and os.path.isfile(file) else None


def children_import_main() -> bool:
    """Return whether offbeat's child processes import this program's main module."""
    if (file := script_file()) is None:
        return False
    is_imported_here = sys.modules["__main__"].__name__ == "__mp_main__"
    return _IS_FORCED.get() or is_imported_here or _has_guard(file)


@functools.cache  # The answer must not change if the file is edited while it runs.
def _has_guard(file: str) -> bool:
    try:
        with open(file, "rb") as source, warnings.catch_warnings(action="ignore"):
            tree = ast.parse(source.read())
    except OSError, SyntaxError, ValueError:  # It is compiled, or is being edited.
        return False
    constants = (node for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return any(isinstance(node.value, str) and node.value == "__main__" for node in constants)


@contextmanager
def importing_main(is_forced: bool) -> Generator[None]:
    """If `is_forced`, make the workers that start in this block import a script without a guard."""
    token = _IS_FORCED.set(is_forced)
    try:
        yield
    finally:
        _IS_FORCED.reset(token)


def main_identity() -> object:
    """Return an object that names the empty `__main__` of a child after this program's script.

    Saved settings refer to a definition by its file, which must not depend on who saved them.
    """
    if children_import_main():
        return None
    main = vars(sys.modules["__main__"])
    names = {name: main[name] for name in ("__file__", "__package__") if name in main}
    if spec := main.get("__spec__"):
        names["__spec__"] = ModuleSpec(spec.name, None)
    return Reduced(_name_main, names)


def _name_main(names: dict[str, object]) -> None:
    vars(sys.modules["__main__"]).update(names)


def missing_from_main(names: list[str]) -> str | None:
    """In a child that imported the script, return one of these qualified names that it lacks."""
    for name in names:
        try:
            functools.reduce(getattr, name.split("."), sys.modules["__main__"])
        except AttributeError:
            return name
    return None
