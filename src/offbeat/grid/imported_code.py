"""Check that the processes of a pool have the same user code as this process.

They import the user's files again. So they would train other code if a file has been edited since
this process imported it, or if the program has assigned to a global variable that the code reads.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from collections.abc import Mapping, Sequence
from types import FunctionType
from typing import Any

import numpy as np
import torch

from ..experiments.digest import Digester, written_members
from ..experiments.experiment import Experiment
from ..system.pickling import is_sent_by_name
from ..util.user_code import is_user_file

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
    digester = _ProcessDigester()
    for name, expected in code:
        try:
            if digester.digest(pkgutil.resolve_name(name)) != expected:
                return name
        except Exception:  # Importing the edited file may raise anything.
            return name
    return None
