"""Detection of resources leaked by real runs.

before = Resources.now()
...
assert not before.leaks()
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

_PR_SET_CHILD_SUBREAPER = 36
_POLL = 0.02


def descendants() -> dict[int, str]:
    """Return the names of live descendant processes, keyed by PID."""
    children: dict[int, list[tuple[int, str]]] = {}
    for pid, parent, name in live_processes():
        children.setdefault(parent, []).append((pid, name))
    names: dict[int, str] = {}
    pending = [os.getpid()]
    while pending:
        for pid, name in children.get(pending.pop(), []):
            names[pid] = name
            pending.append(pid)
    return names


def live_processes() -> Iterator[tuple[int, int, str]]:
    """Yield the PID, parent PID and name of every process that is not a zombie."""
    for path in Path("/proc").glob("[0-9]*/stat"):
        # The process may exit while its entry is read.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            # The format is `pid (name) state parent ...`, and the name may contain parentheses.
            before, _, after = path.read_text().rpartition(")")
            state, parent, *_ = after.split()
            if state != "Z":
                yield int(path.parent.name), int(parent), before.partition("(")[2]


def folders_of(pid: int | str) -> list[Path]:
    """Return the existing temporary directories of a process's runs."""
    return list(Path(tempfile.gettempdir()).glob(f"offbeat-{pid}-*"))


@dataclass(frozen=True, kw_only=True)
class Resources:
    """The operating system resources held by this process and its descendants.

    Args:
        processes: Descendant processes, formatted as "4711 python".
        descriptors: Number of files, sockets and pipes open in this process.
        memory: Open memory files, formatted as "/memfd:name of 4711".
        named: Shared memory in /dev/shm. Excludes semaphores, whose owner is unknown, and entries
            named after unrelated processes.
        folders: Temporary directories of this process's runs.
    """

    processes: frozenset[str]
    descriptors: int
    memory: frozenset[str]
    named: frozenset[str]
    folders: frozenset[str]

    @classmethod
    def now(cls) -> Self:
        below = descendants()
        elsewhere = {pid for pid, _, _ in live_processes()} - {os.getpid(), *below}
        memory = {
            f"{link} of {pid}"
            for pid in [os.getpid(), *below]
            for link in _open_files(pid)
            if link.startswith("/memfd:")
        }
        return cls(
            processes=frozenset(f"{pid} {name}" for pid, name in below.items()),
            descriptors=len(_open_files(os.getpid())),
            memory=frozenset(memory),
            named=frozenset(
                path.name
                for path in Path("/dev/shm").glob("*")
                if not path.name.startswith("sem.")
                and elsewhere.isdisjoint(map(int, re.findall(r"\d+", path.name)))
            ),
            folders=frozenset(map(str, folders_of(os.getpid()))),
        )

    def leaks(self, timeout: float = 20.0) -> list[str]:
        """Describe the resources acquired since this snapshot and not released.

        Args:
            timeout: Seconds to wait for resources to be released.
        """
        deadline = time.monotonic() + timeout
        while (found := self._added(Resources.now())) and time.monotonic() < deadline:
            time.sleep(_POLL)
        return found

    def _added(self, after: Resources) -> list[str]:
        named = {
            "process": after.processes - self.processes,
            "shared memory": after.memory - self.memory,
            "named memory": after.named - self.named,
            "folder": after.folders - self.folders,
        }
        found = [f"{what} {name}" for what, names in named.items() for name in sorted(names)]
        if after.descriptors > self.descriptors:
            found.append(f"{after.descriptors - self.descriptors} open file descriptors")
        return found


def adopt_orphans(*, adopt: bool = True) -> None:
    """Set whether this process becomes the parent of its orphaned descendants."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, int(adopt), 0, 0, 0)


def _open_files(pid: int) -> list[str]:
    """Return the targets of a process's descriptors, or none if it has exited."""
    found: list[str] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for entry in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found.append(os.readlink(f"/proc/{pid}/fd/{entry}"))
    return found
