"""Assignment of processes to the agents on remote machines.

An *agent* is the offbeat process on another machine. It connects to the coordinator and sends an
`Offer` of process slots. If its experiment and versions match, it is assigned processes to start.
It then reports their exits, and at the end sends their *journals*, the recordings for `replay`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ....experiments.config_diff import (
    BACKWARD_SETTING,
    COUNTS_SETTING,
    IN_STEP_SETTING,
    differing_settings,
    format_setting,
    settings,
    without_folders,
)
from ....experiments.experiment import Experiment
from ....experiments.serialization import to_config
from ....methods.elastic import min_workers_of
from ....runs.files import versions
from ....util.errors import RunError
from ....util.notices import say
from ...transport.wire.tls import TLS
from ..worker import control
from .member import Member


@dataclass(frozen=True, kw_only=True)
class RendezvousSettings:
    """Rendezvous settings for a run on several machines.

    Args:
        listen: The coordinator's address for remote agents and processes, as "tcp:ip:port". Port 0
            selects a free port.
        slots: The number of processes to start on this machine. They get the lowest indices.
        secret: The shared authentication secret.
        timeout: Seconds to wait for the other machines to join.
        on_listening: Called with the coordinator's address before any process starts.
        tls: Certificates for connections between machines, which are otherwise unencrypted.
        complete: Whether the machines also start the processes that departed before the checkpoint
            being resumed. Otherwise those stay absent.
        failure: Polled during rendezvous. Returns why too few machines can join, or None.
        hint: The hint appended to the error if rendezvous times out.
    """

    listen: str
    slots: int
    secret: bytes
    timeout: float = 120.0
    on_listening: Callable[[str], None] = lambda address: None
    tls: TLS | None = None
    complete: bool = False
    failure: Callable[[], str | None] = lambda: None
    hint: str = "check the output of the other machines, or increase --patience"


class RemoteMachines:
    """Tracks the connected agents and the processes assigned to them.

    Args:
        members: The processes to assign to agents, in order.
        journals: The directory for the journals that agents send, or None to collect none.
        send: Sends a control message to an agent.
        replaces: Whether failed processes are restarted.
    """

    def __init__(
        self,
        experiment: Experiment,
        members: Sequence[Member],
        journals: Path | None,
        send: Callable[[int, Any], None],
        *,
        replaces: bool,
    ) -> None:
        self.unassigned = list(members)
        self._last_refusal: str | None = None
        """The reason for the most recent rejection of an agent."""
        self.agents: dict[int, list[Member]] = {}
        """The processes of each connected agent."""
        self.last_message = 0.0
        """The time of the last message from any agent, on the monotonic clock."""
        self.received: set[str] = set()
        """The names of the files that have been received completely."""
        self._failed_stems: set[str] = set()
        """The stems of files that could not be written. Files with those stems are skipped."""
        self._settings = settings(without_folders(to_config(experiment)))
        self._journal_folder = journals
        self._send = send
        self._replaces = replaces
        self._takes_spares = min_workers_of(experiment.method) is not None
        """Whether to accept agents that are not needed yet, to replace lost workers later."""
        self._slots: dict[int, int] = {}
        """The number of processes that each agent offered to run."""

    def is_waiting(self, rendezvous: RendezvousSettings, since: float) -> bool:
        """Return whether some processes still have no machine. The wait began at `since`.

        Raises:
            RunError: If the missing machines cannot join, or rendezvous has timed out.
        """
        if not self.unassigned:
            return False
        problem = "no machine joined to run " + ", ".join(m.name for m in self.unassigned)
        if (reason := rendezvous.failure()) is not None:
            raise RunError(f"{problem}: {reason}")
        if time.monotonic() > since + rendezvous.timeout:
            problem += f" within {rendezvous.timeout:g} s"
            if self._last_refusal is not None:
                raise RunError(f"{problem}; a machine was rejected: {self._last_refusal}")
            raise RunError(f"{problem}: {rendezvous.hint}")
        return True

    def handle_message(self, agent: int, message: Any) -> None:
        """Handle an agent's message, or None if it has disconnected."""
        self.last_message = time.monotonic()
        if isinstance(message, control.Offer):
            self._handle_offer(agent, message)
        elif isinstance(message, control.Journal) and self._journal_folder is not None:
            # Drop any directories, so that an agent cannot write outside this folder.
            self._write(self._journal_folder / Path(message.name).name, message)
        elif isinstance(message, control.Exited):
            for member in self.agents.get(agent, []):
                if (member.host, member.incarnation) == (message.host, message.incarnation):
                    member.exit_reason = message.reason
        elif message is None:
            for member in self.agents.pop(agent, []):
                member.exit_reason = member.exit_reason or "was on a machine that disconnected"

    def _write(self, path: Path, chunk: control.Journal) -> None:
        """Write one chunk of a file. A write error is reported but does not stop the run."""
        if path.stem in self._failed_stems:
            return
        try:
            with path.open("r+b" if chunk.start else "wb") as file:
                file.seek(chunk.start)
                file.write(chunk.content)
        except OSError as error:
            self._failed_stems.add(path.stem)
            say(f"cannot write {path}: {error.strerror}")
        else:
            if chunk.last:
                self.received.add(chunk.name)

    def _handle_offer(self, agent: int, offer: control.Offer) -> None:
        refusal = self._refusal(offer)
        if refusal is not None:
            self._last_refusal = refusal
            self._send(agent, control.Refused(text=refusal))
            return
        if offer.hosts:  # A launcher has chosen this machine's processes.
            members = [member for member in self.unassigned if member.host in offer.hosts]
        else:
            members = self.unassigned[: offer.slots]
        self.unassigned = [member for member in self.unassigned if member not in members]
        self.agents[agent], self._slots[agent] = members, offer.slots
        for member in members:
            member.agent = agent
        hosts = tuple(member.host for member in members)
        self._assign(agent, hosts)

    def agents_with_free_slot(self) -> list[int]:
        """Return the agents that can start another process."""
        return [
            agent
            for agent, members in self.agents.items()
            if sum(other.absence is None for other in members) < self._slots[agent]
        ]

    def restart(self, member: Member) -> None:
        """Tell the agent of `member` to start a replacement process.

        Raises:
            RunError: If the agent has disconnected.
        """
        assert member.agent is not None
        if member.agent not in self.agents:
            raise RunError(
                f"{member.name} was on a machine that disconnected and cannot be restarted "
                "elsewhere"
            )
        for members in self.agents.values():
            members[:] = [other for other in members if other.host != member.host]
        self.agents[member.agent].append(member)
        self._assign(member.agent, (member.host,), member.incarnation)

    def _assign(self, agent: int, hosts: tuple[int, ...], incarnation: int = 0) -> None:
        message = control.Assigned(
            hosts=hosts,
            journals=self._journal_folder is not None,
            replaces=self._replaces,
            incarnation=incarnation,
        )
        self._send(agent, message)

    def _refusal(self, offer: control.Offer) -> str | None:
        """Return the reason to reject this offer, or None to accept it."""
        theirs = settings(without_folders(offer.experiment))
        differences = differing_settings(self._settings, theirs)
        # A resumed coordinator may keep these. `Start` has the first; real runs ignore the rest.
        kept = COUNTS_SETTING, BACKWARD_SETTING, IN_STEP_SETTING
        differences = [name for name in differences if name not in kept]
        if differences:
            name = differences[0]
            there, here = (format_setting(flat, name) for flat in (self._settings, theirs))
            return (
                f"the experiments differ: {name} is {there:.200} at the coordinator and "
                f"{here:.200} here; use the same options on every machine"
            )
        for package, version in versions().items():
            other = offer.versions.get(package)
            if package in ("offbeat", "torch") and other != version:
                return (
                    f"the versions differ: {package} is {version} at the coordinator and {other} "
                    "here; install the same version on every machine"
                )
        already_taken = set(offer.hosts) - {member.host for member in self.unassigned}
        if (already_taken or not self.unassigned) and not self._takes_spares:
            return "all nodes are already assigned: the run has started or is about to start"
        return None
