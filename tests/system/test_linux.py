"""Linux system calls that are missing from Python builds for older C libraries."""

import errno
import fcntl
import os
import re
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from offbeat.cluster import Fault
from offbeat.methods import ADPSGD
from offbeat.system import children, linux
from tests.support.real_runs import experiment
from tests.support.runtime import run_processes


def test_constants_match_those_that_this_python_has():
    ours = {name: value for name, value in vars(linux).items() if name.startswith(("F_", "TCP_"))}
    pythons = vars(fcntl) | vars(socket)
    assert ours == {name: pythons.get(name, value) for name, value in ours.items()}


def test_source_avoids_the_names_that_conda_builds_of_python_lack():
    lacking = re.compile(
        r"\b(os\.(memfd_create|MFD_\w+|pidfd_open|getrandom|copy_file_range)"
        r"|signal\.pidfd_send_signal|fcntl\.F_\w*SEAL\w*|socket\.TCP_NOTSENT_LOWAT)\b"
    )
    source = Path(linux.__file__).parents[1]
    assert [path for path in source.rglob("*.py") if lacking.search(path.read_text())] == []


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

    monkeypatch.setattr(children, "pidfd_open", refuse)
    run = run_processes(experiment(ADPSGD(), 3, faults=(Fault(kind="crash", rank=1, at=0.05),)))
    assert run.error is None
    assert any("node 1 (worker) was killed by SIGKILL" in note for note in run.notes)
