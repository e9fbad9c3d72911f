"""Linux system calls that are missing from Python builds for older C libraries."""

import errno
import fcntl
import os
import signal
import subprocess

import pytest

from offbeat.cluster import Fault
from offbeat.methods import ADPSGD
from offbeat.system import linux
from tests.support.real_runs import experiment
from tests.support.runtime import run_processes, spawning


def test_seal_constants_match_those_in_fcntl():
    for name in ("F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_SEAL", "F_SEAL_SHRINK", "F_SEAL_GROW"):
        assert getattr(linux, name) == getattr(fcntl, name)


def test_pidfd_kills_a_process_and_detects_that_it_has_exited():
    with subprocess.Popen(["sleep", "60"]) as process:
        descriptor = linux.pidfd_open(process.pid)
        linux.pidfd_send_signal(descriptor, signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(descriptor, signal.SIGKILL)
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(process.pid)


def test_processes_are_killed_by_pid_if_pidfds_are_unsupported(monkeypatch: pytest.MonkeyPatch):
    def refuse(process: int) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(spawning, "pidfd_open", refuse)
    run = run_processes(experiment(ADPSGD(), 3, faults=(Fault(kind="crash", rank=1, at=0.05),)))
    assert run.error is None
    assert any("node 1 (worker) was killed by SIGKILL" in note for note in run.notes)
