"""Starting, monitoring and stopping the local processes of a run.

The coordinator and each remote machine's agent have a `Spawner`. It forks children from a fork
server that has already imported PyTorch, and identifies each by its *host* index in the run.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import select
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from ....runtime.rendezvous.launchers import local_rank
from ....system.forks import (
    MISSING_GUARD_CODE,
    MISSING_GUARD_MESSAGE,
    remove_process_files,
    start_fork_server,
    wait_for_fork_server,
)
from ....system.linux import pidfd_open, pidfd_send_signal
from ....system.signals import DeferredSignals
from ....util.errors import RunError
from ...experiment import Experiment
from ..worker.assignment import Assignment
from .pickling import SharedExperiment

KILL_TIMEOUT = 10.0
"""Seconds to wait for a killed process to exit."""
UNKNOWN_EXIT_CODE = 255
"""The exit code that `multiprocessing` reports when the real one is unknown."""


class _Child:
    """A child process, monitored and killed through a pidfd where available.

    `multiprocessing` gets a child's status from the fork server. If the server dies, it assumes
    that all children have exited and would leave them running.
    """

    def __init__(self, process: Any, lifeline: Any) -> None:
        self.process = process
        self.lifeline = lifeline
        """The parent's end of a pipe. The child exits when it is closed."""
        self.reported = False
        """Whether its exit has been reported, or no longer needs to be."""
        self._handle: int | None = None
        """The pidfd, or else a copy of the process's sentinel. None if it is gone or unstarted."""
        self._is_pidfd = True

    def start(self) -> None:
        # Defer interrupts, which could leave a process running that nothing tracks.
        with DeferredSignals(lambda: None):
            self.process.start()
            try:
                self._handle = pidfd_open(self.process.pid)
            except ProcessLookupError:  # The process has already exited.
                pass
            except OSError:  # pidfds need Linux 5.3, and a container may forbid them.
                self._handle, self._is_pidfd = os.dup(self.process.sentinel), False

    @property
    def exit_fd(self) -> int:
        """A descriptor that becomes readable when the process exits."""
        return self.process.sentinel if self._handle is None else self._handle

    def has_ended(self, timeout: float = 0.0) -> bool:
        """Return whether the process has exited, waiting up to `timeout` seconds."""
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
        self.lifeline.close()
        remove_process_files(self.process.pid)
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def _main(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    # Only children need this import, which takes a second. The fork server preloads it.
    from ..worker.child_process import main

    main(experiment, assignment, lifeline)


class Spawner:
    """Starts and monitors the child processes of one experiment."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._shared_experiment: SharedExperiment | None = None
        self._children: dict[int, _Child] = {}
        self._local_ranks: dict[int, int] = {}
        self._exit_poller = select.poll()
        """Polls the children's exit descriptors, which is faster than querying exit codes."""

    def local_rank(self, host: int) -> int:
        """Return a process's index on this machine, which its replacement keeps."""
        return self._local_ranks.setdefault(host, local_rank() + len(self._local_ranks))

    def start(self, assignments: Iterable[Assignment]) -> None:
        """Start one process for each assignment.

        Raises:
            RunError: if this process is daemonic.
        """
        if multiprocessing.current_process().daemon:
            raise RunError(
                "a daemonic process cannot start workers: start the run from a process with "
                "daemon=False, or use `simulate`"
            )
        context = start_fork_server(self._experiment.problem.imports)
        if self._shared_experiment is None:
            self._shared_experiment = SharedExperiment(self._experiment)
        wait_for_fork_server()
        for assignment in assignments:
            parent_end, child_end = context.Pipe()
            placed = replace(assignment, local_rank=self.local_rank(assignment.host))
            arguments = (self._shared_experiment, placed, child_end)
            process = context.Process(target=_main, args=arguments, daemon=True)
            self._unregister(assignment.host)
            if (predecessor := self._children.get(assignment.host)) is not None:
                # Kill it first: it would mistake its closed lifeline for the parent's exit.
                predecessor.kill()
                predecessor.has_ended(KILL_TIMEOUT)
                predecessor.close()
            child = self._children[assignment.host] = _Child(process, parent_end)
            child.start()
            self._exit_poller.register(child.exit_fd, select.POLLIN)
            child_end.close()

    def __contains__(self, host: int) -> bool:
        return host in self._children

    def kill(self, host: int) -> None:
        self._children[host].kill()

    def ended(self) -> dict[int, str]:
        """Return a description of each exit since the last call, by host index."""
        exits: dict[int, str] = {}
        if not self._exit_poller.poll(0):
            return exits
        for host, child in self._children.items():
            if child.reported or not child.has_ended():
                continue
            code = child.process.exitcode  # The fork server reports it after a short delay.
            if code is not None:
                self._unregister(host)
                exits[host] = _read_error(child.lifeline) or _describe_exit(code)
        return exits

    def _unregister(self, host: int) -> None:
        """Stop polling for a process's exit."""
        child = self._children.get(host)
        if child is not None and not child.reported:
            child.reported = True
            with contextlib.suppress(KeyError, ValueError):  # It may not have started.
                self._exit_poller.unregister(child.exit_fd)

    def end(self, timeout: float, poll: Callable[[], object]) -> None:
        """Call `poll` until all processes exit or `timeout` seconds pass, then kill the rest."""
        deadline = time.monotonic() + timeout
        started = [child for child in self._children.values() if child.process.pid is not None]
        while not all(child.has_ended() for child in started) and time.monotonic() < deadline:
            poll()
        for child in started:
            child.kill()
            child.has_ended(KILL_TIMEOUT)
            child.process.join(KILL_TIMEOUT)
            child.close()
        self._children.clear()
        if self._shared_experiment is not None:
            self._shared_experiment.close()
            self._shared_experiment = None
        self._exit_poller = select.poll()


def _read_error(lifeline: Any) -> str | None:
    """Return the error that a child sent on its lifeline when it had no other channel, if any."""
    try:
        return lifeline.recv_bytes().decode() if lifeline.poll() else None
    except (EOFError, OSError):
        return None


def _describe_exit(code: int) -> str:
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    if code == MISSING_GUARD_CODE:
        return MISSING_GUARD_MESSAGE
    if code == UNKNOWN_EXIT_CODE:
        return f"exited with code {code}, or the fork server died before reporting its exit code"
    return f"exited with code {code}"
