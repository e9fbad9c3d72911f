"""The lock and lifecycle state shared by the threads of one process.

The thread that computes a gradient steps the roles that it resumes, and the transport thread steps
those that messages resume. Both hold the lock while they do.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from ...system.condition import FastCondition


class HostLock:
    """A lock, its condition variable, and whether the process is running, finished or failed.

    Args:
        wake: Interrupts a thread that is polling the transport instead of waiting on `changed`.
        on_failure: Called with the first error, from the thread in which it occurred.
        lock: Replaces the default `RLock`.
    """

    def __init__(
        self,
        wake: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        lock: Any = None,
    ) -> None:
        self.lock: threading.RLock = lock or threading.RLock()
        self.changed = FastCondition(self.lock)
        self.running = False
        """Whether the roles have begun."""
        self.finished = False
        self.failure: BaseException | None = None
        self._wake, self._on_failure = wake, on_failure

    def has_ended(self) -> bool:
        return self.finished or self.failure is not None

    def fail(self, error: BaseException) -> None:
        """Stop because a role or the transport failed."""
        with self.lock:
            if self.failure is not None or self.finished:
                return
            self.failure = error
            self.changed.notify_all()
        self._wake()
        self._on_failure(error)

    def finish(self) -> None:
        """Mark the host as finished, so that `Host.serve_request` returns None."""
        with self.lock:
            self.finished = True
            self.changed.notify_all()
        self._wake()
