"""Notice simulations that run at the same time in threads of one process.

A lock would prevent that, but would deadlock a callback that waits for another thread's simulation.
"""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager

_NOTE = (
    "this run overlapped with a simulation in another thread, and is not repeatable, since threads "
    "share the global random generators; use processes, as run_sweep(..., jobs=-1) does"
)
_ACTIVE: dict[object, tuple[int, Overlap]] = {}
"""The thread and the owner of each open `watch` block."""


class Overlap:
    """Finds out whether one simulation overlaps with that of another thread."""

    def __init__(self) -> None:
        self.notes: list[str] = []

    @contextmanager
    def watch(self) -> Generator[None]:
        """Mark a block in which the simulation uses the global generators."""
        key, thread = object(), threading.get_ident()
        _ACTIVE[key] = thread, self  # Do this first, so that one of two threads sees the other.
        try:
            for other_thread, other in _ACTIVE.copy().values():
                if other_thread != thread:
                    self.notes = other.notes = [_NOTE]
            yield
        finally:
            del _ACTIVE[key]
