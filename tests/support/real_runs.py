"""Small experiments for real processes, and checks of what they leave behind."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from offbeat.cluster import Cluster
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.problems import Digits
from offbeat.runs.run import Run
from offbeat.training.replay import replay_run
from tests.support import runtime
from tests.support.leaks import folders_of

ARITHMETIC_VARIANTS = (
    "DelayAdaptiveSGD",
    "RingmasterSGD",
    "SoftsyncSGD",
    "DelayCompensatedSGD",
    "FedProx",
    "PostLocalSGD",
)
"""Methods with the same roles as RennalaSGD, AdaptiveDelayCompensatedSGD, FedAvg or LocalSGD.

Only their coefficients or periods differ, so the tests of transports and kills skip them.
"""


def experiment(
    method: Method, workers: int = 2, *, samples: int = 1600, lr: float = 0.1, **kwargs
) -> Experiment:
    cluster = Cluster(workers=workers, faults=kwargs.pop("faults", ()))
    return Experiment(
        method=method,
        problem=Digits(),
        cluster=cluster,
        optimizer=functools.partial(torch.optim.SGD, lr=lr, momentum=0.5),
        budget=kwargs.pop("budget", Budget(samples=samples)),
        **kwargs,
    )


def assert_replays(run: Run, directory: Path) -> Run:
    replayed = replay_run(run.experiment, directory / "journals")
    assert torch.equal(replayed.vector, run.vector)
    return replayed


@contextmanager
def no_timeout_expires() -> Iterator[None]:
    """Make the coordinator's timeouts long, and fail if the block lasts as long as one of them."""
    began, timeout = time.monotonic(), 120.0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime.lifecycle, "EXIT_TIMEOUT", timeout)
        patch.setattr(runtime.coordinator, "HEARTBEAT_TIMEOUT", timeout)
        yield
    assert time.monotonic() - began < timeout


def time_out_stopped_processes(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Shorten the heartbeat timeout, but only for local processes that SIGSTOP has frozen.

    A busy machine can delay the heartbeats of the others. They must still send some: a frozen
    process times out only after all others have been heard from well after its last heartbeat.
    """
    silent = runtime.Members.silent

    def silent_and_stopped(self, timeout: float) -> list:
        if not (late := silent(self, timeout)):
            return []
        expected, processes = silent(self, -1.0), self.spawner._processes
        stopped = [m for m in expected if is_stopped(processes[m.host].child.process.pid)]
        heard = [m.last_heartbeat for m in expected if m not in stopped]
        return [
            member
            for member in late
            if member in stopped and all(at > member.last_heartbeat + timeout / 2 for at in heard)
        ]

    monkeypatch.setattr(runtime.coordinator, "HEARTBEAT_TIMEOUT", seconds)
    monkeypatch.setattr(runtime.Members, "silent", silent_and_stopped)


def inject_faults_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send faults at time zero with the start signal, instead of after the first evaluation."""
    begin = runtime.Coordinator._begin

    def begin_and_inject(self) -> None:
        broadcast = self.members.broadcast

        def start(message) -> None:
            broadcast(message)
            runtime.inject_due_faults(self.state, self.members, self.recovery)

        with monkeypatch.context() as patch:
            patch.setattr(self.members, "broadcast", start)
            begin(self)

    monkeypatch.setattr(runtime.Coordinator, "_begin", begin_and_inject)


def is_stopped(pid: int) -> bool:
    """Return whether a process exists and is stopped by a signal."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.fixture(autouse=True)
def nothing_left_behind():
    yield
    assert not folders_of(os.getpid())
    # Only the fork server remains, and it has no children.
    servers = [pid for pid, parent in parents().items() if parent == os.getpid()]
    assert not [pid for pid, parent in parents().items() if parent in servers]


def parents() -> dict[int, int]:
    """Return the parent PID of every live process on this machine."""
    found: dict[int, int] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent, *_ = stat.read_text().rsplit(")", 1)[1].split()
            if state != "Z":
                found[int(stat.parent.name)] = int(parent)
        except OSError:  # The process has ended. Wine reports that as a PermissionError.
            continue
    return found
