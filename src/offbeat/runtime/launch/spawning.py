"""Starting, monitoring and stopping the local processes of a run."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import secrets
import select
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from ...experiments.experiment import Experiment
from ...system.forks import (
    GUARD,
    UNGUARDED,
    await_server,
    forget_server,
    server_of_forks,
    tidy_after,
)
from ...system.linux import pidfd_open, pidfd_send_signal
from ...system.signals import DeferredSignals
from ...util.errors import RunError
from ..worker.assignment import Assignment
from .launchers import local_rank
from .pickling import Parcel


def socket_names() -> str:
    """How the Unix sockets of one process are called: "unix:@.../{host}".

    Every user of the machine sees the names that are taken, so no two processes have this in
    common: nobody can take one before its owner. They have no files, so that nothing of them is
    left, whoever is killed.
    """
    return f"unix:@offbeat-{os.getpid()}-{secrets.token_hex(8)}"


KILLED_SECONDS = 10.0
"""In which a process ends that was killed."""
LOST_CODE = 255
"""What `multiprocessing` says of a process whose exit code it does not learn."""


class _Started:
    """One process, looked at and killed by a descriptor of its own (pidfd), if there are such.

    What `multiprocessing` knows of it comes from the server that forked it, whose end it takes for
    that of all its processes: it would leave them alone.
    """

    def __init__(self, process: Any, lifeline: Any) -> None:
        self.process = process
        self.lifeline = lifeline
        """It ends when the other end of this pipe does."""
        self.reported = False
        self._handle: int | None = None
        self._is_pidfd = True

    def start(self) -> None:
        # Of half a request there would be a process that nobody knows.
        with DeferredSignals(lambda: None):
            self.process.start()
            try:
                self._handle = pidfd_open(self.process.pid)
            except ProcessLookupError:  # It has ended already.
                pass
            except OSError:  # Before Linux 5.3, and where a container forbids them.
                self._handle, self._is_pidfd = os.dup(self.process.sentinel), False

    @property
    def end(self) -> int:
        """A descriptor that can be read once it has ended."""
        return self.process.sentinel if self._handle is None else self._handle

    def has_ended(self, patience: float = 0.0) -> bool:
        """Whether it has, or does within so many seconds."""
        if self._handle is None:
            return True
        waiting = select.poll()
        waiting.register(self._handle, select.POLLIN)
        return bool(waiting.poll(1e3 * patience))

    def kill(self) -> None:
        if self._handle is None or self.has_ended():
            return
        with contextlib.suppress(ProcessLookupError):
            if self._is_pidfd:
                pidfd_send_signal(self._handle, signal.SIGKILL)
            else:
                os.kill(self.process.pid, signal.SIGKILL)

    def close(self) -> None:
        self.lifeline.close()
        tidy_after(self.process.pid)
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def _main(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    forget_server()
    # Imported in the server of forks; here nobody needs it, nor the second that it takes.
    from ..worker.child_process import main

    main(experiment, assignment, lifeline)


class Spawner:
    """The processes that this one has started, for one experiment."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._parcel: Parcel | None = None
        self._started: dict[int, _Started] = {}
        self._local_ranks: dict[int, int] = {}
        self._ends = select.poll()
        """Of what can be read once a process has ended; exit codes take long to ask for."""

    def local_rank(self, host: int) -> int:
        """Return a process's index on this machine, which its replacement keeps."""
        return self._local_ranks.setdefault(host, local_rank() + len(self._local_ranks))

    def start(self, assignments: Iterable[Assignment]) -> None:
        """Start one process for each assignment.

        Raises:
            RunError: this one may start none.
        """
        if multiprocessing.current_process().daemon:
            raise RunError(
                "a daemonic process cannot start workers: start the run from a process with "
                "daemon=False, or use `simulate`"
            )
        context = server_of_forks(self._experiment.problem.imports)
        if self._parcel is None:
            self._parcel = Parcel(self._experiment)
        await_server()
        for assignment in assignments:
            ours, theirs = context.Pipe()
            placed = replace(assignment, local_rank=self.local_rank(assignment.host))
            given = (self._parcel, placed, theirs)
            process = context.Process(target=_main, args=given, daemon=True)
            self._forget(assignment.host)
            if (before := self._started.get(assignment.host)) is not None:
                # It may live on, and would take the end of its lifeline for that of this process.
                before.kill()
                before.has_ended(KILLED_SECONDS)
                before.close()
            started = self._started[assignment.host] = _Started(process, ours)
            started.start()
            self._ends.register(started.end, select.POLLIN)
            theirs.close()

    def __contains__(self, host: int) -> bool:
        return host in self._started

    def kill(self, host: int) -> None:
        self._started[host].kill()

    def ended(self) -> dict[int, str]:
        """How processes have ended since this was asked last, by host."""
        found: dict[int, str] = {}
        if not self._ends.poll(0):
            return found
        for host, started in self._started.items():
            if started.reported or not started.has_ended():
                continue
            code = started.process.exitcode  # Which the server tells a moment later.
            if code is not None:
                self._forget(host)
                found[host] = _said(started.lifeline) or _how(code)
        return found

    def _forget(self, host: int) -> None:
        """Ask no more how that process has ended."""
        started = self._started.get(host)
        if started is not None and not started.reported:
            started.reported = True
            with contextlib.suppress(KeyError, ValueError):  # It may not have started.
                self._ends.unregister(started.end)

    def end(self, patience: float, meanwhile: Callable[[], object]) -> None:
        """Wait until all are over, `patience` seconds at most, then kill those that are not."""
        deadline = time.monotonic() + patience
        running = [s for s in self._started.values() if s.process.pid is not None]
        while not all(s.has_ended() for s in running) and time.monotonic() < deadline:
            meanwhile()
        for started in running:
            started.kill()
            started.has_ended(KILLED_SECONDS)
            started.process.join(KILLED_SECONDS)
            started.close()
        self._started.clear()
        if self._parcel is not None:
            self._parcel.close()
            self._parcel = None
        self._ends = select.poll()


def _said(lifeline: Any) -> str | None:
    """What a process said before its end, if it could not say it otherwise."""
    try:
        return lifeline.recv_bytes().decode() if lifeline.poll() else None
    except (EOFError, OSError):
        return None


def _how(code: int) -> str:
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    if code == UNGUARDED:
        return GUARD
    if code == LOST_CODE:
        return f"exited with code {code}, or the fork server died before reporting its exit code"
    return f"exited with code {code}"
