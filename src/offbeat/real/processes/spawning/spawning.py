"""Starting, monitoring and stopping the local processes of a run.

The coordinator and each remote machine's agent have a `Spawner`. It identifies each child by its
*host* index in the run. Where possible, it forks them from a server that has imported PyTorch.
"""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from ....experiments.experiment import Experiment
from ....system.capacity import memory_available
from ....system.children import Child, child_of
from ....system.forks import (
    MISSING_GUARD_CODE,
    MISSING_GUARD_MESSAGE,
    shares_imports,
    wait_for_fork_server,
    worker_bytes,
    worker_context,
)
from ....system.signals import DeferredSignals
from ....util.errors import RunError
from ...rendezvous.launchers import local_rank
from ..worker.assignment import Assignment
from .pickling import SharedExperiment

KILL_TIMEOUT = 10.0
"""Seconds to wait for a killed process to exit."""
UNKNOWN_EXIT_CODE = 255
"""The exit code that `multiprocessing` reports when the real one is unknown."""


@dataclass
class _Process:
    child: Child
    lifeline: Any
    """The parent's end of a pipe. The child exits when it is closed."""
    reported: bool = False
    """Whether its exit has been reported."""

    def close(self) -> None:
        self.lifeline.close()
        self.child.close()


def _main(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    # Only children need this import, which takes a second. The fork server preloads it.
    from ..worker.child_process import main

    main(experiment, assignment, lifeline)


class Spawner:
    """Starts and monitors the child processes of one experiment."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._shared_experiment: SharedExperiment | None = None
        self._processes: dict[int, _Process] = {}
        self._local_ranks: dict[int, int] = {}

    def memory_warning(self, processes: int) -> str | None:
        """Return a warning if this many spawned processes are likely to exceed the memory."""
        if shares_imports():
            return None
        needed, available = processes * (worker_bytes() + self._shared().nbytes), memory_available()
        if needed <= available:
            return None
        return (
            f"{processes} processes need at least {needed / 1e9:.1f} GB of memory, since each "
            f"imports PyTorch and holds its own data, but {available / 1e9:.1f} GB is available; "
            "swapping would distort the run's times, so reduce cluster.workers or simulate it"
        )

    def _shared(self) -> SharedExperiment:
        if self._shared_experiment is None:
            self._shared_experiment = SharedExperiment(self._experiment)
        return self._shared_experiment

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
        context = worker_context(self._experiment.problem.imports)
        experiment = self._shared()
        wait_for_fork_server()
        for assignment in assignments:
            parent_end, child_end = context.Pipe()
            placed = replace(assignment, local_rank=self.local_rank(assignment.host))
            arguments = (experiment, placed, child_end)
            child = child_of(context.Process(target=_main, args=arguments, daemon=True))
            if (predecessor := self._processes.get(assignment.host)) is not None:
                # Kill it first: it would mistake its closed lifeline for the parent's exit.
                predecessor.child.kill()
                predecessor.child.has_ended(KILL_TIMEOUT)
                predecessor.close()
            self._processes[assignment.host] = _Process(child, parent_end)
            # Defer interrupts, which could leave a process running that nothing tracks.
            with DeferredSignals(lambda: None):
                child.start()
            child_end.close()

    def __contains__(self, host: int) -> bool:
        return host in self._processes

    def kill(self, host: int) -> None:
        self._processes[host].child.kill()

    def ended(self) -> dict[int, str]:
        """Return a description of each exit since the last call, by host index."""
        exits: dict[int, str] = {}
        for host, each in self._processes.items():
            if each.reported or not each.child.has_ended():
                continue
            code = each.child.process.exitcode  # The fork server reports it after a short delay.
            if code is not None:
                each.reported = True
                exits[host] = _read_error(each.lifeline) or _describe_exit(code)
        return exits

    def end(self, timeout: float, poll: Callable[[], object]) -> None:
        """Call `poll` until all processes exit or `timeout` seconds pass, then kill the rest."""
        deadline = time.monotonic() + timeout
        started = [each for each in self._processes.values() if each.child.process.pid is not None]
        while not all(each.child.has_ended() for each in started) and time.monotonic() < deadline:
            poll()
        for each in started:
            each.child.kill()
            each.child.has_ended(KILL_TIMEOUT)
            each.child.process.join(KILL_TIMEOUT)
            each.close()
        self._processes.clear()
        if self._shared_experiment is not None:
            self._shared_experiment.close()
            self._shared_experiment = None


def _read_error(lifeline: Any) -> str | None:
    """Return the error that a child sent on its lifeline when it had no other channel, if any."""
    try:
        return lifeline.recv_bytes().decode() if lifeline.poll() else None
    except EOFError, OSError:
        return None


def _describe_exit(code: int) -> str:
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    if code == MISSING_GUARD_CODE:
        return MISSING_GUARD_MESSAGE
    if code == UNKNOWN_EXIT_CODE:
        return f"exited with code {code}, or the fork server died before reporting its exit code"
    return f"exited with code {code}"
