"""Check that the processes of a pool or a real run have the same user code as this process.

They import the user's files again. So they would train other code if a file has been edited since
this process imported it, or if the program has assigned to a global variable that the code reads.
If they do not import the script, they also lack its patches, which a fingerprint reveals.

The check does not see a patched optimizer, or a variable that is read through `getattr` or an
import inside a function.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ...problems import Problem
from ...system.main_script import children_import_main
from ...system.pickling import clone
from ...util.notices import Printed, say
from ..experiment import Experiment
from .digest import Digester, written_members
from .fingerprint import are_close, fingerprint
from .reachable import Reachable, keeping_generators

Code = tuple[tuple[str, int], ...]
"""The names, as "module:name", and checksums of classes, functions and modules' variables."""
ROUNDING = 1e-5
"""The relative difference between fingerprints that two processes of one machine may have."""
OTHER_PROBLEM = (
    "the model or data differ in a new process; if you patch a library, do so in the module that "
    'defines your model, or above an `if __name__ == "__main__":` guard'
)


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
    imported, digester = Reachable(list(experiments)).imported, _ProcessDigester()
    return tuple((name, digester.digest(value)) for name, value in imported.items())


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


def expected_fingerprint(problem: Problem) -> tuple[float, ...]:
    """Return the fingerprint that workers must find; it is empty if there is no check."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    is_command = spec is not None and spec.name == "offbeat.__main__"
    return () if is_command or children_import_main() else _fingerprint_of_copy(problem)


def _fingerprint_of_copy(problem: Problem) -> tuple[float, ...]:
    """Leave the problem's caches, generators and unopened files as the runs would find them."""
    try:
        copy = clone(problem)
        with keeping_generators(copy):  # The copy shares its functions, and so their globals.
            return tuple(fingerprint(copy))
    except Exception:  # Sending the problem fails too, and reports why.
        return ()


def has_fingerprint(problem: Problem, expected: Sequence[float]) -> bool:
    """In a child process, return whether a problem computes what it does in the parent."""
    return not expected or are_close(_fingerprint_of_copy(problem), expected, ROUNDING)


class WorkerCode:
    """Compares the code of real workers with this process's, and with that of earlier runs."""

    def __init__(self) -> None:
        self.expected: dict[str, int] = {}
        """The checksums of the current run's definitions in this process."""
        self.fingerprint: tuple[float, ...] = ()
        """The `expected_fingerprint` of the current run's problem."""
        self.has_changed = False
        """Whether a worker of the current run has other code than the first run's."""
        self._first: dict[str, int] = {}
        self._say_once = functools.cache(say)

    def begin(self, experiment: Experiment) -> None:
        """Call this before a run builds its model, which may change global variables."""
        self.expected, self.has_changed = {}, False
        with suppress(Exception):  # An object that cannot be hashed must not prevent the run.
            self.expected = dict(code_of([experiment]))
        self.fingerprint = expected_fingerprint(experiment.problem)

    def check(self, found: Mapping[str, int], has_same_problem: bool) -> str | None:
        """Print and return a note if a worker's `imported_checksums` or fingerprint differ."""
        earlier = self.expected | self._first
        self.has_changed |= any(found[name] != earlier[name] for name in found)
        self._first = {**found, **self._first}
        if names := [name for name in found if found[name] != self.expected[name]]:
            reason = (
                f"{names[0]} differs when they import it, in its value, its code or a global "
                "variable that it reads; pass values that change at run time as arguments "
                "(functools.partial), and restart Python after editing a file"
            )
        elif not has_same_problem:
            reason = OTHER_PROBLEM
        else:
            return None
        note = f"the workers may train other code, since {reason}"
        self._say_once(f"warning: {note}")
        return Printed(note)
