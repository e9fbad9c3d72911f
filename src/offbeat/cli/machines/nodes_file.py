"""`--nodes`: read a host file and start the run on each machine through a remote shell.

Once this process listens as the coordinator, each shell runs `offbeat run --join ADDRESS` with the
same experiment. Its stdin carries the secret and then stays open as a lifeline: when it closes, the
remote command exits. A machine's *slots* are the number of processes that it can run.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path

from jsonargparse import Namespace

from ...experiments.experiment import Experiment
from ...experiments.parsing.command_options import Arguments, option_text
from ...migrations.configs import CONFIG
from ...real.processes.coordination.remote_machines import RendezvousSettings
from ...real.transport.wire.addresses import address_towards
from ...textio.text import read_lines
from ...training.experiment_setup import ExperimentSetup
from ...util.errors import RunError
from ...util.notices import say
from ..errors import UsageError, usage_errors
from .credentials import read_certificates
from .joining import LIFELINE_VARIABLE, resolve_join_address, tcp_address

EXIT_TIMEOUT = 10.0
"""The seconds that the remote shells have to exit after the run before they are killed."""
_NOT_FORWARDED = ("nodes", "rsh", "join", "out", "log", "plots", "checkpoint", "resume")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """One entry of the host file."""

    name: str
    slots: int


@contextmanager
def remote_shells(
    parsed: Namespace, experiment: Experiment, arguments: Arguments
) -> Generator[RendezvousSettings]:
    """Yield settings with which the coordinator starts the remote shells. Stop them on exit."""
    machines = read_machines(Path(parsed.nodes), _split_rsh(parsed.rsh)[:1] == ["ssh"])
    needed = ExperimentSetup(experiment).host_count()
    offered = sum(machine.slots for machine in machines)
    if offered < needed:
        raise UsageError(
            f"the run needs {needed} processes but the machines in {parsed.nodes} have {offered} "
            "slots: add machines or `slots=`, or lower --workers"
        )
    if not _split_rsh(parsed.rsh):
        raise UsageError("--rsh is empty; specify a command such as ssh")
    secret, tls = secrets.token_hex(32), read_certificates(parsed.tls)
    listen = (
        tcp_address(_address_for([machine.name for machine in machines]), 0)
        if parsed.join is None
        else resolve_join_address(parsed.join)
    )
    forwarded = _remote_options(arguments)
    shells: list[tuple[Machine, subprocess.Popen[bytes]]] = []

    def start_shells(address: str) -> None:
        join = address.removeprefix("tcp:")
        for machine in machines:
            command = [sys.executable, "-m", "offbeat", "run", *forwarded]
            command += ["--join", join, "--take-part", "--slots", str(machine.slots)]
            command += ["--secret", "-"]  # Read it from stdin.
            shells.append(
                (machine, _start_shell(parsed.rsh, machine.name, _shell_line(command), secret))
            )

    def describe_failure() -> str | None:
        """Return an error message if so many shells have exited that too few slots remain."""
        ended = [(m, code) for m, shell in shells if (code := shell.poll()) is not None]
        if offered - sum(machine.slots for machine, _ in ended) >= needed:
            return None
        codes = ", ".join(f"{machine.name} with exit code {code}" for machine, code in ended)
        return f"{_split_rsh(parsed.rsh)[0]} (--rsh) exited on {codes}"

    try:
        yield RendezvousSettings(
            listen=listen,
            slots=0,
            secret=secret.encode(),
            timeout=parsed.patience,
            on_listening=start_shells,
            tls=tls,
            failure=describe_failure,
        )
    finally:
        _stop_shells([process for _, process in shells])


def _shell_line(command: Sequence[str]) -> str:
    """Return a line that runs `command` in the current directory in any login shell, even csh."""
    # Descriptor 0, which is stdin, is the lifeline.
    line = f"cd {shlex.quote(os.getcwd())} && exec env {LIFELINE_VARIABLE}=0 {shlex.join(command)}"
    return line.replace("!", "'\\!'")  # csh expands "!" even inside quotes.


def _start_shell(rsh: str, name: str, command: str, secret: str) -> subprocess.Popen[bytes]:
    """Start `command` on a machine through the remote shell, and pass the secret on its stdin."""
    shell = _split_rsh(rsh.replace("{host}", name))
    if "{host}" not in rsh:
        shell.append(name)
    try:
        process = subprocess.Popen([*shell, command], stdin=subprocess.PIPE, start_new_session=True)
    except OSError as error:
        raise RunError(f"cannot start {shell[0]} (--rsh): {error.strerror}") from error
    assert process.stdin is not None
    with suppress(BrokenPipeError):  # An early exit is detected later by polling.
        process.stdin.write(f"{secret}\n".encode())
        process.stdin.flush()
    return process


def _split_rsh(rsh: str) -> list[str]:
    """Split the --rsh command using shell syntax."""
    try:
        return shlex.split(rsh)
    except ValueError as error:
        raise UsageError(f"--rsh is {rsh!r}, which is not valid shell syntax: {error}") from error


def _stop_shells(shells: Sequence[subprocess.Popen[bytes]]) -> None:
    """Close the remote shells' stdin and wait for them to exit. Kill those that do not."""
    for process in shells:
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.close()
    deadline = time.monotonic() + EXIT_TIMEOUT
    try:
        for process in shells:
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout=max(0.0, deadline - time.monotonic()))
    finally:  # Also runs after a second interrupt.
        for process in shells:
            if process.poll() is None:
                # Kill the group, or a wrapper's child shell would keep our output open.
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def read_machines(path: Path, uses_ssh: bool = True) -> list[Machine]:
    """Read a host file with one `name` or `name slots=4` per line. `#` starts a comment.

    Raises:
        UsageError: if the file is unreadable, lists no machines or has an invalid line.
    """
    with usage_errors():
        lines = read_lines(path, "--nodes")
    machines: list[Machine] = []
    for number, line in enumerate(lines, start=1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if not words[0].isprintable():
            raise UsageError(f"{path}, line {number}: {words[0]!r} is not a valid host name")
        if suffix := re.fullmatch(r"([^:]+):(\d+)", words[0]):
            remedy = f"for {suffix[2]} slots, write `{suffix[1]} slots={suffix[2]}`"
            if uses_ssh:
                raise UsageError(
                    f"{path}, line {number}: {words[0]!r} is not a host name; {remedy}, and for a "
                    f"port, pass --rsh 'ssh -p {suffix[2]}'"
                )
            if len(words) == 1:  # Another remote shell may accept such a name.
                say(f"{path}, line {number}: {words[0]!r} is read as a name with 1 slot; {remedy}")
        machine = Machine(name=words[0], slots=1)
        for word in words[1:]:
            slots = re.fullmatch(r"slots=([1-9]\d*)", word)
            if slots is None:
                raise UsageError(
                    f"{path}, line {number}: invalid field {word!r}; expected `name` or `name "
                    "slots=4`"
                )
            machine = replace(machine, slots=int(slots[1]))
        machines.append(machine)
    if not machines:
        raise UsageError(f"--nodes {path} lists no machines")
    return machines


def _address_for(names: Sequence[str]) -> str:
    """Return the local IP address at which the named machines reach this one."""
    address = ""
    for name in names:  # Skip loopback routes, because this machine may be in the list itself.
        address = _address_towards(name)
        if not ip_address(address).is_loopback:
            break
    return address


def _address_towards(name: str) -> str:
    """Return the local IP address that routes to a machine."""
    try:
        return address_towards(name.rpartition("@")[2])  # ssh also accepts `user@machine`.
    except OSError, UnicodeError:
        # The name may be an alias that only the --rsh command can resolve.
        raise UsageError(
            f"cannot resolve machine {name}: pass --join HOST:PORT with an address at which the "
            "other machines can reach this one"
        ) from None


def _remote_options(arguments: Arguments) -> list[str]:
    """Return the options that give another machine the same experiment."""
    # A config without a path is forwarded as its settings, which are in today's format.
    files = zip(arguments.paths, arguments.files, strict=True)
    options = [("config", path or CONFIG.entry() | settings) for path, settings in files]
    options += arguments.without(*_NOT_FORWARDED).options
    return [f"--{name}={option_text(value)}" for name, value in options]
