"""Keep the module paths of earlier releases importable after modules have moved.

`moved.txt` maps old paths to new ones. Importing `offbeat` calls `install`, which makes them work
in `import` statements and pickles. Class names in checkpoints are translated by `current_path`.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType


def _read_table() -> dict[str, str]:
    with open(os.path.join(os.path.dirname(__file__), "moved.txt"), encoding="utf-8") as file:
        rows = [line.split() for line in file if line.strip() and not line.startswith("#")]
    return {f"offbeat.{old}": f"offbeat.{new}" for old, new in rows}


MOVES = _read_table()


def current_path(module: str) -> str:
    """Return the path that a module has today, which is the given one unless it has moved."""
    # Replace the longest prefix that has moved. Recurse, because the result may have moved again.
    prefix = module
    while prefix and prefix not in MOVES:
        prefix = prefix.rpartition(".")[0]
    return current_path(MOVES[prefix] + module.removeprefix(prefix)) if prefix else module


class _AliasImporter(MetaPathFinder, Loader):
    """Imports a released path as the same module object as its current path."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if current_path(fullname) != fullname else None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever `sys.modules` holds after this call.
        sys.modules[module.__name__] = importlib.import_module(current_path(module.__name__))


_IMPORTER = _AliasImporter()


def install() -> None:
    """Make the released paths importable."""
    if _IMPORTER not in sys.meta_path:
        # First, so that a C extension left at an old path by an editable install is not loaded.
        sys.meta_path.insert(0, _IMPORTER)


def submodule(package: str, name: str) -> ModuleType:
    """Resolve attribute access such as `offbeat.runs`, for a package's `__getattr__`."""
    if f"{package}.{name}" not in MOVES:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
