"""The agent that starts and monitors local processes for a remote coordinator.

In a run on several machines, every machine except the coordinator's runs an agent. It offers its
process slots, starts the processes that it is assigned (identified by *host* index), and reports
their exits. When the run ends, it sends their *journals*, the recordings for `replay`.
"""

from __future__ import annotations

import os
import secrets
import select
import shutil
import tempfile
import threading
import time
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ....engine.recording.journal import used_bytes
from ....experiments.experiment import Experiment
from ....experiments.identity.sent_variables import variables_to_send
from ....experiments.serialization import to_config
from ....runs.files import versions
from ....system.interrupts import ignore_interrupts, on_first_interrupt, set_sigterm_callback
from ....util.errors import RunError
from ....util.notices import remind_while_waiting, say
from ...host.router import COORDINATOR
from ...rendezvous.endpoints import any_port, ip_of
from ...transport.wire.addresses import address_towards, new_socket_prefix
from ...transport.wire.handshake import HandshakeError
from ...transport.wire.liveness import LIVENESS_TIMEOUT
from ...transport.wire.tls import TLS
from ..worker import control
from ..worker.assignment import Assignment
from ..worker.control import FIRST_AGENT
from .control_channel import ControlChannel
from .pickling import require_sendable
from .spawning import Spawner

EXIT_TIMEOUT = 8.0
"""Seconds that processes have to exit before they are killed."""
CHUNK_BYTES = 1 << 15
"""Journal chunk size in bytes. It is small so that the coordinator sees progress often."""
LEAVING_TIMEOUT = 3.0
"""Liveness timeout for the coordinator, in seconds, when the agent leaves before the run ends."""


@dataclass(frozen=True, kw_only=True)
class AgentSettings:
    """Settings for joining a run that another process coordinates.

    Args:
        coordinator: the coordinator's address, as "tcp:ip:port".
        slots: the number of processes that this machine can start.
        secret: the shared authentication secret.
        hosts: the host indices of this machine's processes, if a launcher has assigned them.
        timeout: seconds to wait for the coordinator.
        tls: certificates for connections between machines, or None for no encryption.
        lifeline: a descriptor that reaches EOF when the coordinator's command exits.
    """

    coordinator: str
    slots: int
    secret: bytes
    hosts: tuple[int, ...] = ()
    timeout: float = 120.0
    tls: TLS | None = None
    lifeline: int | None = None


class Agent:
    """Runs one machine's processes on behalf of the coordinator.

    Raises:
        RunError: if the coordinator rejects this machine or is lost.
    """

    def __init__(self, experiment: Experiment, settings: AgentSettings) -> None:
        require_sendable(experiment)
        self.experiment = experiment
        self.settings = settings
        self._variables = variables_to_send([experiment])
        self.hosts: tuple[int, ...] = ()
        """The host indices of the processes assigned to this machine."""
        self._incarnations: dict[int, int] = {}
        """For each host index, the number of earlier processes that had it."""
        self.result: control.RunEnded | None = None

    def run(self) -> control.RunEnded:
        """Serve the coordinator until the run ends, then clean up all processes and files."""
        self.scratch = Path(tempfile.mkdtemp(prefix=f"offbeat-{os.getpid()}-"))
        self.spawner = Spawner(self.experiment)
        # Choose a random ID between those of the child processes and the coordinator's.
        agent_id = FIRST_AGENT + secrets.randbelow(COORDINATOR - FIRST_AGENT)
        try:
            listen = [f"{new_socket_prefix()}/agent"]
            with ControlChannel(
                agent_id, listen, self.settings.secret, say, self.settings.tls
            ) as self.channel:
                try:
                    return self._join()
                finally:
                    with ignore_interrupts():
                        self.spawner.end(
                            EXIT_TIMEOUT if self.result else 0.0, lambda: time.sleep(0.02)
                        )
                    # Detect a lost coordinator sooner: no bulk data delays its heartbeats now.
                    self.channel.hurry(LEAVING_TIMEOUT if self.result is None else LIVENESS_TIMEOUT)
                    with remind_while_waiting("sending journals to the coordinator"):
                        self._send_journals()
        finally:
            shutil.rmtree(self.scratch, ignore_errors=True)

    def _join(self) -> control.RunEnded:
        """Connect, offer this machine, and serve the coordinator until the run ends."""
        settings = self.settings
        self._connect()
        experiment = to_config(self.experiment)
        self._send(
            control.Offer(
                slots=settings.slots,
                experiment=experiment,
                versions=versions(),
                hosts=settings.hosts,
            )
        )
        # A launcher interrupts all ranks together, so ignore that: the coordinator ends the run.
        with on_first_interrupt(lambda: None) if settings.hosts else nullcontext():
            return self._serve()

    def _serve(self) -> control.RunEnded:
        # If the caller handles SIGTERM, stay for the final checkpoint, and ask for it.
        terminated = threading.Event()
        set_sigterm_callback(terminated.set)
        while self.result is None:
            if terminated.is_set():
                terminated.clear()
                self._send(control.Stop())
            for host, reason in self.spawner.ended().items():
                incarnation = self._incarnations[host]
                self._send(control.Exited(host=host, reason=reason, incarnation=incarnation))
            for _, message in self.channel.receive(0.05):
                if message is None:
                    raise RunError(
                        f"lost the connection to the coordinator at {self.settings.coordinator}"
                    )
                self._handle(message)
        return self.result

    def _connect(self) -> None:
        """Connect to the coordinator, retrying until it is listening."""
        address, lifeline = self.settings.coordinator, self.settings.lifeline
        deadline = time.monotonic() + self.settings.timeout
        with remind_while_waiting(f"no response from the coordinator at {address}"):
            while True:
                try:
                    timeout = max(0.1, deadline - time.monotonic())
                    self.channel.connect(COORDINATOR, address, timeout)
                    return
                except ConnectionError as error:
                    if lifeline is not None and _is_at_eof(lifeline):
                        raise RunError(f"the run at {address} ended during startup") from None
                    if time.monotonic() > deadline or isinstance(error, HandshakeError):
                        # Drop the prefix with process IDs, which mean nothing to the user.
                        reason = str(error).partition(f"{address}: ")[2] or error
                        raise RunError(f"cannot join the run at {address}: {reason}") from None
                    time.sleep(0.2)

    def _handle(self, message: Any) -> None:
        if isinstance(message, control.Refused):
            raise RunError(f"rejected by the coordinator: {message.text}")
        if isinstance(message, control.RunEnded):
            self.result = message
        elif isinstance(message, control.Kill) and message.host in self.spawner:
            self.spawner.kill(message.host)
        elif isinstance(message, control.Assigned):
            self._start(message)

    def _start(self, message: control.Assigned) -> None:
        is_started_by_hand = self.settings.lifeline is None and not self.settings.hosts
        if is_started_by_hand and not self.hosts:
            # Confirm the first assignment, because there is no other output until the run ends.
            indices = ", ".join(map(str, message.hosts))
            role = f"with process {indices}" if indices else "as a spare for lost workers"
            say(f"joined the run at {self.settings.coordinator} {role}")
        self.hosts = tuple(sorted({*self.hosts, *message.hosts}))
        self._incarnations |= dict.fromkeys(message.hosts, message.incarnation)
        ip = address_towards(ip_of(self.settings.coordinator))
        self.spawner.start(
            Assignment(
                host=host,
                listen=(f"{new_socket_prefix()}/{host}", any_port(ip)),
                coordinator=self.settings.coordinator,
                secret=self.settings.secret,
                tls=self.settings.tls,
                journals=self.scratch if message.journals else None,
                scratch=self.scratch,
                replaces=message.replaces,
                incarnation=message.incarnation,
                variables=self._variables,
            )
            for host in message.hosts
        )

    def _send_journals(self) -> None:
        """Send the journals in chunks. Only an interrupt or a lost coordinator stops this early."""
        # Reverse order sends each node's starting states before its journal, so that any journal
        # that arrives can be replayed.
        for path in sorted(self.scratch.glob("node-*"), reverse=True):
            content = used_bytes(path) if path.suffix == ".journal" else path.read_bytes()
            for start in range(0, max(1, len(content)), CHUNK_BYTES):
                chunk = content[start : start + CHUNK_BYTES]
                last = start + CHUNK_BYTES >= len(content)
                self._send(control.Journal(name=path.name, start=start, content=chunk, last=last))
                self.channel.flush()
        self.channel.close()

    def _send(self, message: object) -> None:
        self.channel.send(COORDINATOR, message)


def _is_at_eof(descriptor: int) -> bool:
    """Return whether a drained pipe has no writers left."""
    ready, _, _ = select.select([descriptor], [], [], 0.0)
    return bool(ready) and not os.read(descriptor, 1)
