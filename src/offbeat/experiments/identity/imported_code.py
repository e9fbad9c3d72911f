"""Check that the processes of a pool or a real run have the same user code as this process.

They import the user's files again. So they would train other code if a file has been edited since
this process imported it, or if the program has replaced a global object that the code reads.
"""

from __future__ import annotations

import functools
import inspect
import pkgutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import FunctionType
from typing import Any

from ..experiment import Experiment
from .definitions import is_users_function
from .digest import Digester, crc, summarize_code, written_members
from .reachable import Reachable

Checksums = tuple[int, int]
"""That of all that a definition reaches, and that of its own bytecode."""
Code = tuple[tuple[str, Checksums], ...]
"""The names, as "module:name", and checksums of classes, functions and modules' variables."""


class _ProcessDigester(Digester):
    """Ignores that a script has another `__name__` in a child process, as its logger shows."""

    def digest(self, value: Any, *, files: bool = True) -> int:
        if isinstance(value, str) and value == "__mp_main__":
            value = "__main__"
        return super().digest(value, files=False)

    def _members(self, cls: type) -> Mapping[str, Any]:
        return written_members(cls)

    def checksums(self, value: Any) -> Checksums:
        members = written_members(value).values() if isinstance(value, type) else [value]
        functions = (inspect.unwrap(each) for each in members if isinstance(each, FunctionType))
        own = (summarize_code(each.__code__)[0] for each in functions if is_users_function(each))
        return self.digest(value), crc(*own)


def code_of(experiments: Sequence[Experiment]) -> Code:
    """Return the user's code behind these experiments, as it is in this process."""
    imported, digester = Reachable(list(experiments)).imported, _ProcessDigester()
    return tuple((name, digester.checksums(value)) for name, value in imported.items())


@functools.cache  # Check before the first run, since training may change global variables.
def differing_definition(code: Code) -> str | None:
    """In a pool's process, return the name of a definition that differs from `code`, if any."""
    found = imported_checksums(name for name, _ in code)
    return next((name for name, expected in code if found[name] != expected), None)


def imported_checksums(names: Iterable[str]) -> dict[str, Checksums]:
    """In a child process, return the checksums of each definition, or -1 if it is missing."""
    digester = _ProcessDigester()
    checksums: dict[str, Checksums] = dict.fromkeys(names, (-1, -1))
    for name in checksums:
        with suppress(Exception):  # Importing the edited file may raise anything.
            checksums[name] = digester.checksums(pkgutil.resolve_name(name))
    return checksums


def is_imported_as_written(name: str) -> bool:
    """Return False if an import hook, such as pytest's, may have changed a definition's code."""
    return type(sys.modules[name.partition(":")[0]].__loader__) is SourceFileLoader
