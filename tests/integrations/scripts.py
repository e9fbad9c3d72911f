"""Run a script that starts its own ranks."""

import contextlib
import os
import signal
import subprocess

from tests.support.loop_ranks import VARIABLES


def run_script(command, directory, **variables):
    """Return the output of a successful command. Its process group is killed afterwards."""
    env = {name: value for name, value in os.environ.items() if name not in VARIABLES}
    env |= {"GLOO_SOCKET_IFNAME": "lo", **variables}
    log = directory / "output.txt"
    with log.open("w") as file:
        process = subprocess.Popen(
            command, cwd=directory, env=env, stdout=file, stderr=file, process_group=0
        )
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(280)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert process.returncode == 0, log.read_text()
    return log.read_text()
