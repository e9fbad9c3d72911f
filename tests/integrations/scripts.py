"""Run a script that starts its own ranks."""

import contextlib
import os
import signal
import subprocess

from tests.support.commands import Command
from tests.support.loop_ranks import VARIABLES


def _environment(variables):
    inherited = {name: value for name, value in os.environ.items() if name not in VARIABLES}
    return inherited | {"GLOO_SOCKET_IFNAME": "lo", **variables}


def run_launcher(arguments, directory, script=None, **variables):
    """Return the output of `offbeat`, or of the launcher `script`, which must succeed.

    The launcher is forked, so it does not import torch again. Its ranks are new interpreters.
    """
    launcher = Command(*arguments, cwd=directory, env=_environment(variables), script=script)
    code, output, errors = launcher.finish()
    assert code == 0, output + errors
    return output + errors


def run_script(command, directory, **variables):
    """Return the output of a successful command. Its process group is killed afterwards."""
    env = _environment(variables)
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
