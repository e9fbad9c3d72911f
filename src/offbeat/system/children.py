"""Watch and kill the child processes of a real run."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from multiprocessing.connection import wait
from typing import Any

from .forks import remove_process_files
from .linux import pidfd_open, pidfd_send_signal
from .workers import ForkedWorker


class Child:
    """A process that this one has started itself."""

    def __init__(self, process: Any) -> None:
        self.process = process

    def start(self) -> None:
        self.process.start()

    def has_ended(self, timeout: float = 0.0) -> bool:
        """Return whether the process has exited or never started, waiting up to `timeout` s."""
        return self.process.pid is None or bool(wait([self.process.sentinel], timeout))

    def kill(self) -> None:
        if not self.has_ended():
            self.process.kill()

    def close(self) -> None:
        """Release what watches a process that has ended."""


class _ForkedChild(Child):
    """A child of the fork server, watched and killed through a pidfd where available.

    `multiprocessing` gets a child's status from the fork server. If the server dies, it assumes
    that all children have exited and would leave them running.
    """

    _handle: int | None = None
    """The pidfd, or else a copy of the process's sentinel. None if it is gone or unstarted."""
    _is_pidfd = True

    def start(self) -> None:
        self.process.start()
        try:
            self._handle = pidfd_open(self.process.pid)
        except ProcessLookupError:  # The process has already exited.
            pass
        except OSError:  # pidfds need Linux 5.3, and a container may forbid them.
            self._handle, self._is_pidfd = os.dup(self.process.sentinel), False

    def has_ended(self, timeout: float = 0.0) -> bool:
        if self._handle is None:
            return True
        waiting = select.poll()
        waiting.register(self._handle, select.POLLIN)
        return bool(waiting.poll(1e3 * timeout))

    def kill(self) -> None:
        if self._handle is None or self.has_ended():
            return
        with contextlib.suppress(ProcessLookupError):
            if self._is_pidfd:
                pidfd_send_signal(self._handle, signal.SIGKILL)
            else:
                os.kill(self.process.pid, signal.SIGKILL)

    def close(self) -> None:
        remove_process_files(self.process.pid)
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def child_of(process: Any) -> Child:
    """Return the object that starts and watches a process."""
    return _ForkedChild(process) if isinstance(process, ForkedWorker) else Child(process)


def kill_self() -> None:
    """End this process as a crash would. On Windows, every signal does that."""
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))
