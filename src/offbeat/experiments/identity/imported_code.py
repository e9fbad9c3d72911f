"""Check that the processes of a pool or a real run have the same user code as this process.

They import the user's files again. So they would train other code if a file has been edited since
this process imported it, or if the program has assigned to a global variable that the code reads.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ...system.pickling import is_sent_by_name
from ...util.notices import Printed, say
from ...util.user_code import is_user_file, source_checksum
from ..experiment import Experiment
from .digest import Digester, written_members

Code = tuple[tuple[str, int], ...]
"""The names, as "module:name", and checksums of classes and functions."""


class _DefinitionFinder(Digester):
    """Collects the user's definitions that a child process imports, without reading any data."""

    def __init__(self) -> None:
        super().__init__()
        self.definitions: dict[str, object] = {}

    def digest(self, value: Any, *, files: bool = True) -> int:
        if isinstance(value, torch.Tensor | np.ndarray | str):
            return 0
        if isinstance(value, type | FunctionType) and is_sent_by_name(value):
            file = getattr(sys.modules[value.__module__], "__file__", None)
            if is_user_file(file):
                self.definitions[f"{value.__module__}:{value.__qualname__}"] = value
        return super().digest(value, files=False)


class _ProcessDigester(Digester):
    """Ignores that a script has another `__name__` in a child process, as its logger shows."""

    def digest(self, value: Any, *, files: bool = True) -> int:
        if isinstance(value, str) and value == "__mp_main__":
            value = "__main__"
        return super().digest(value, files=False)

    def _members(self, cls: type) -> Mapping[str, Any]:
        return written_members(cls)


def code_of(experiments: Sequence[Experiment]) -> Code:
    """Return the user's code behind these experiments, as it is in this process."""
    finder, digester = _DefinitionFinder(), _ProcessDigester()
    finder.digest(list(experiments))
    return tuple((name, digester.digest(value)) for name, value in finder.definitions.items())


@functools.cache  # Check before the first run, since training may change global variables.
def differing_definition(code: Code) -> str | None:
    """In a pool's process, return the name of a definition that differs from `code`, if any."""
    found = imported_checksums(name for name, _ in code)
    return next((name for name, expected in code if found[name] != expected), None)


def imported_checksums(names: Iterable[str]) -> dict[str, int]:
    """In a child process, return the checksum of each definition, or -1 if it is missing."""
    digester, checksums = _ProcessDigester(), dict.fromkeys(names, -1)
    for name in checksums:
        with suppress(Exception):  # Importing the edited file may raise anything.
            checksums[name] = digester.digest(pkgutil.resolve_name(name))
    return checksums


class WorkerCode:
    """Compares the code of real workers with this process's, and with that of earlier runs."""

    def __init__(self) -> None:
        self.expected: dict[str, int] = {}
        """The checksums of the current run's definitions in this process."""
        self.has_changed = False
        """Whether a worker of the current run has other code than the first run's."""
        self._first: dict[str, int] = {}
        self._say_once = functools.cache(say)

    def begin(self, experiment: Experiment) -> None:
        """Call this before a run builds its model, which may change global variables."""
        self.expected, self.has_changed = {}, False
        with suppress(Exception):  # An object that cannot be hashed must not prevent the run.
            self.expected = dict(code_of([experiment]))

    def check(self, found: Mapping[str, int]) -> str | None:
        """Print and return a note if a worker's `imported_checksums` are not the expected ones."""
        earlier = self.expected | self._first
        self.has_changed |= any(found[name] != earlier[name] for name in found)
        self._first = {**found, **self._first}
        if not (names := [name for name in found if found[name] != self.expected[name]]):
            return None
        note = (
            f"the workers may train other code, since {names[0]} differs when they import it, in "
            "its code or in a global variable that it reads; pass values that change at run time "
            "as arguments (functools.partial), and restart Python after editing a file"
        )
        self._say_once(f"warning: {note}")
        return Printed(note)


def imported_files() -> dict[str, int]:
    """Return the checksum of each of the user's files that this process has imported."""
    modules = (each for each in list(sys.modules.values()) if type(each) is ModuleType)
    files = (vars(module).get("__file__") for module in modules)
    return {file: source_checksum(file) for file in files if file and is_user_file(file)}
