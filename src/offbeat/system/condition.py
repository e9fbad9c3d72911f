"""A condition variable with a fast `notify_all` when no thread is waiting."""

from __future__ import annotations

import threading


class FastCondition(threading.Condition):
    """A `threading.Condition` that counts its waiters, and skips `notify_all` without any."""

    _waiting = 0

    def wait(self, timeout: float | None = None) -> bool:
        self._waiting += 1
        try:
            return super().wait(timeout)
        finally:
            self._waiting -= 1

    def notify_all(self) -> None:
        if self._waiting:
            super().notify_all()
