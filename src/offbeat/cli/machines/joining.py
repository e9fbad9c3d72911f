"""`--join`: run the same command on each machine and rendezvous at one address.

The command that can listen at that address coordinates the run. Each other one becomes an *agent*:
it offers to run up to `--slots` processes, runs those that it is assigned, and then raises
`NotCoordinator`, which `offbeat run` turns into the exit code.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from jsonargparse import Namespace

from ...experiments.experiment import Experiment
from ...real.host.router import COORDINATOR
from ...real.processes.coordination.remote_machines import RendezvousSettings
from ...real.processes.spawning.agent import Agent, AgentSettings
from ...real.processes.spawning.control_channel import ControlChannel
from ...real.processes.worker.control import Offer, RunEnded
from ...real.rendezvous.endpoints import tcp_address
from ...real.rendezvous.launchers import is_rank_of_srun
from ...real.transport.wire.addresses import socket_address
from ...runs.run import Run
from ...system.interrupts import exit_on_sigterm, interrupted_by_sigterm
from ...training.experiment_setup import Progress, process_count
from ...util.errors import RunError
from ...util.notices import remind_while_waiting, say
from ..errors import UsageError, one_line
from ..main import INTERRUPTED
from ..training import Execute
from .credentials import read_certificates, shared_secret
from .resuming import CheckpointSettings, Ended

LIFELINE_VARIABLE = "OFFBEAT_LIFELINE"
"""Environment variable naming a descriptor that reaches EOF when the launching command exits."""


class NotCoordinator(Exception):
    """Raised with the exit code when this process is done and did not coordinate the training."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


@contextmanager
def coordinate_or_join(
    parsed: Namespace, experiment: Experiment, checkpointing: CheckpointSettings
) -> Generator[Execute]:
    """Yield the function that coordinates the run if the `--join` address is local and free.

    Otherwise take part as an agent, and raise NotCoordinator when the run ends.
    """
    address = resolve_join_address(parsed.join)
    slots = 1 if parsed.slots is None else parsed.slots
    if slots < 0:
        raise UsageError(f"--slots is {slots}; it must be at least 0")
    secret, tls = shared_secret(parsed.secret), read_certificates(parsed.tls)
    needed = process_count(experiment)
    rendezvous = RendezvousSettings(
        listen=address,
        slots=min(slots, needed),
        secret=secret,
        timeout=parsed.patience,
        tls=tls,
        hint="start the same command on more machines, or raise --slots",
    )
    lifeline = os.environ.get(LIFELINE_VARIABLE)
    settings = AgentSettings(
        coordinator=address,
        slots=slots,
        secret=secret,
        timeout=parsed.patience,
        tls=tls,
        lifeline=None if lifeline is None else int(lifeline),
    )

    def execute(experiment: Experiment, progress: Progress | None, directory: Path | None) -> Run:
        try:
            return checkpointing.executor(rendezvous)(experiment, progress, directory)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            # Another process on this machine bound the address first.
            run_agent(experiment, settings)

    with socket.socket(socket.AF_UNIX) as lock:
        can_coordinate = not parsed.take_part and _can_listen_at(address)
        if not (can_coordinate and _try_coordinator_lock(lock, address)):
            run_agent(experiment, settings)  # This never returns.
        if checkpointing.over is not None:  # The run to resume has already ended.
            notify_ended(checkpointing.over, rendezvous, needed)
        yield execute


def _try_coordinator_lock(lock: socket.socket, address: str) -> bool:
    """Try to claim the coordinator role for `address` among the processes on this machine.

    The coordinator listens only after its setup, so the port itself cannot serve as the lock. The
    lock is an abstract socket name, held until this process exits or closes the socket.
    """
    try:
        lock.bind(f"\0offbeat coordinates {address}")
    except OSError:
        return False
    return True


def _can_listen_at(address: str) -> bool:
    """Return whether this machine can listen at `address`. The first to listen coordinates."""
    family, target = socket_address(address)
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(target)
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EADDRNOTAVAIL):
                return False
            raise UsageError(f"cannot listen at {address}: {error.strerror}") from error
    return True


def run_agent(experiment: Experiment, settings: AgentSettings) -> NoReturn:
    """Run the assigned processes until the run ends, then raise NotCoordinator."""
    agent = Agent(experiment, settings)
    try:
        # With SIGTERM, SLURM asks all ranks to save, and torchrun stops those that have not failed.
        with interrupted_by_sigterm() if is_rank_of_srun() else exit_on_sigterm():
            outcome = agent.run()
    except RunError as error:
        say(one_line(error))
        raise NotCoordinator(1) from None
    indices = ", ".join(map(str, agent.hosts)) or "none"
    say(f"ran process {indices} of the run at {settings.coordinator}")
    for line in [*outcome.notes, *([outcome.error] if outcome.error else [])]:
        say(one_line(line))
    if outcome.error:
        raise NotCoordinator(1)
    raise NotCoordinator(INTERRUPTED if outcome.stop == "interrupted" else 0)


def notify_ended(over: Ended, rendezvous: RendezvousSettings, needed: int) -> NoReturn:
    """Tell joining machines that the run has already ended, then raise NotCoordinator.

    Waits until machines for all `needed` processes have been told, or `rendezvous.timeout` expires.
    """
    say(over.line)
    if over.code:
        final_message = RunEnded(stop="error", error=over.line, notes=[])
    else:
        final_message = RunEnded(stop="finished", notes=[over.line])
    slots_to_notify, connected = needed - rendezvous.slots, set[int]()
    deadline = time.monotonic() + rendezvous.timeout
    with (
        ControlChannel(
            COORDINATOR, [rendezvous.listen], rendezvous.secret, say, rendezvous.tls
        ) as channel,
        remind_while_waiting("waiting to notify the other machines; press Ctrl-C to stop"),
    ):
        rendezvous.on_listening(channel.addresses[-1])
        while (slots_to_notify > 0 or connected) and time.monotonic() < deadline:
            for agent, message in channel.receive(0.1):
                if isinstance(message, Offer):
                    slots_to_notify -= message.slots
                    connected.add(agent)
                    channel.send(agent, final_message)
                elif message is None:  # The agent has disconnected.
                    connected.discard(agent)
    raise NotCoordinator(over.code)


def resolve_join_address(text: str) -> str:
    """Resolve HOST:PORT to "tcp:ip:port".

    Raises:
        UsageError: if the text is malformed or the host cannot be resolved.
    """
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise UsageError(f"--join is {text!r}; it must be HOST:PORT, such as 10.0.0.1:29400")
    name = host.strip("[]")  # An IPv6 address is written in brackets, and may end in %interface.
    try:
        *_, sockaddr = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)[0]
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "invalid host name"
        raise UsageError(f"--join {text}: cannot resolve host {host}: {reason}") from error
    ip = str(sockaddr[0])
    is_loopback = ipaddress.ip_address(ip.partition("%")[0]).is_loopback
    if is_loopback and not name.startswith(("127.", "::1", "localhost")):
        say(
            f"{host} resolves to the loopback address {ip}, which other machines cannot reach; "
            "pass its network address to --join"
        )
    return tcp_address(ip, int(port))
