"""Track the processes of a real run, each as a `Member`, and exchange control messages.

A process is identified by its *host* index, and runs one or more nodes. It is started locally, or
by the *agent* of another machine. `Coordinator` calls `Members.poll` in a loop to update the
records.
"""

from __future__ import annotations

import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Any

from ....engine.status import Status
from ....training.shared_parameters import MappedParameters
from ...host.router import COORDINATOR
from ...rendezvous.endpoints import any_port, ip_of, peer_address
from ...transport.wire.addresses import local_address
from ..spawning.control_channel import ControlChannel
from ..spawning.spawning import Spawner
from ..worker import control, fault_injection
from ..worker.assignment import Assignment
from ..worker.budget_tokens import BudgetTokens
from .member import Member, are_quiescent, initial_members
from .remote_machines import RemoteMachines, RendezvousSettings
from .run_state import RunState
from .shared_model import may_share

CONNECT_TIMEOUT = 60.0
"""Seconds for processes to connect to each other once they have the addresses."""
EXIT_STATUS_TIMEOUT = 2.0
"""Seconds to wait for a process's exit status after its connection closes."""
DEPARTURE_TIMEOUT = 30.0
"""Seconds after its last message for which a departing process is expected to exit."""
MAX_POLL_GAP = 1.0
"""A longer gap between the coordinator's polls does not count toward heartbeat timeouts."""


class Members:
    """Starts, tracks and exchanges messages with the processes of one run.

    Args:
        replaces: Whether failed processes are restarted from a checkpoint.
        on_message: Called with each message of a process, after its record is updated.
        on_departure: Called when a live process has exited or disconnected.
    """

    tokens: BudgetTokens
    """The gradient budget. It exists only inside `open`."""

    def __init__(
        self,
        state: RunState,
        rendezvous: RendezvousSettings | None,
        *,
        replaces: bool,
        on_message: Callable[[Member, Any], None],
        on_departure: Callable[[Member], None],
    ) -> None:
        setup, experiment = state.setup, state.experiment
        self._state, self.rendezvous, self._replaces = state, rendezvous, replaces
        self._on_message, self._on_departure = on_message, on_departure
        self.all = initial_members(setup, state.resume)
        """The members by host index. A replacement overwrites its predecessor's entry."""
        self.replaced: list[Member] = []
        """Earlier processes whose journals and traces remain part of the run."""
        self.is_settled: Callable[[list[Member]], bool] = lambda live: True
        """An additional condition for quiescence, which `ElasticRecovery` sets."""
        self.tokens_lock = threading.Lock()
        """Held while budget tokens are granted or their count is rolled back."""
        self._last_poll = time.monotonic()
        self._secret = secrets.token_bytes(32) if rendezvous is None else rendezvous.secret
        self._tls = None if rendezvous is None else rendezvous.tls
        self._journal_folder = state.journals and state.journals.folder
        listen = [
            local_address("coordinator"),
            *([rendezvous.listen] if rendezvous else []),
        ]
        self.channel = ControlChannel(COORDINATOR, listen, self._secret, state.note, self._tls)
        self.channel.immediate_handlers[control.RequestTokens] = self._grant_tokens
        self.spawner = Spawner(experiment)
        # This machine runs the first `slots` processes, and other machines run the rest.
        on_time = [member for member in self.live() if not self._joins_late(member)]
        remote = [] if rendezvous is None else on_time[rendezvous.slots :]
        self.remote = RemoteMachines(
            experiment, remote, self._journal_folder, self.channel.send, replaces=replaces
        )
        self._shared: MappedParameters | None = None
        """The parameters that all workers update without locks, for a method such as Hogwild!."""
        self.replica: MappedParameters | None = None
        """The one copy of the parameters, if a method keeps them identical on all workers."""
        if experiment.method.shares_parameters:
            self._shared = MappedParameters(setup.initial, experiment.cluster.workers)
        elif rendezvous is None and may_share(setup):
            self.replica = MappedParameters(setup.initial, experiment.cluster.workers)

    @contextmanager
    def open(self) -> Generator[None]:
        """Open the control channel. On exit, also release the memory shared with the processes."""
        experiment, resume = self._state.experiment, self._state.resume
        # With a synchronous method, each worker enforces its own quota.
        allowed = math.inf if experiment.quota is not None else experiment.gradients
        self.tokens = BudgetTokens(allowed, 0 if resume is None else resume.tickets)
        try:
            with self.channel:
                yield
        finally:
            self.tokens.close()
            if self._shared is not None:
                self._complete_snapshots(self._shared)
            self._shared = self.replica = None

    def _complete_snapshots(self, shared: MappedParameters) -> None:
        """Give all final snapshots the shared parameters, which only the first worker sends.

        They must not refer to the shared memory, or it would outlive the run.
        """
        present = [member for member in self.all if member.absence is None]
        snapshots = [snapshot for member in present for snapshot in member.snapshots or []]
        sent = [snapshot.parameters for snapshot in snapshots if len(snapshot.parameters)]
        parameters = sent[0] if sent else shared.vector.clone()
        for snapshot in snapshots:
            if not len(snapshot.parameters):
                snapshot.parameters = parameters

    # Queries

    def of_rank(self, rank: int) -> Member:
        return next(member for member in self.all if rank in member.ranks)

    def live(self) -> list[Member]:
        """Return the processes that are currently part of the run."""
        return [member for member in self.all if member.absence is None and not member.is_starting]

    def joining(self) -> list[Member]:
        """Return the processes that were started for a join and are waiting to be admitted."""
        return [member for member in self.all if member.is_joining and member.absence is None]

    def statuses(self) -> list[Status]:
        return [member.status for member in self.live() if member.status is not None]

    def has_workers(self) -> bool:
        workers = self._state.setup.workers
        return any(rank in workers for member in self.live() for rank in member.ranks)

    def has_failed(self) -> bool:
        """Return whether a live process has reported an error."""
        return any(member.error is not None for member in self.live())

    def awaits_exit_status(self) -> bool:
        """Return whether a process has just disconnected without an error, for unknown reasons."""
        since = time.monotonic() - EXIT_STATUS_TIMEOUT
        unexplained = (m for m in self.live() if m.error is None and m.exit_reason is None)
        return any(m.disconnected_at is not None and m.disconnected_at > since for m in unexplained)

    def is_quiescent(self) -> bool:
        """Return whether all processes are idle and every message sent has been received."""
        # A departing process looks idle, but its exit will wake the peers that wait for it.
        now = time.monotonic()
        if any(m.is_departing and now - m.last_heartbeat < DEPARTURE_TIMEOUT for m in self.live()):
            return False
        absent = set(self._absent_ranks())
        return are_quiescent(self.live(), absent) and self.is_settled(self.live())

    def silent(self, timeout: float) -> list[Member]:
        """Return the connected, unfinished processes that have sent nothing for `timeout` s."""
        now, receiving = time.monotonic(), self.channel.receiving()
        for member in self.live():
            if member.host in receiving:  # A partially received message counts as a heartbeat.
                member.last_heartbeat = now
        expected = (m for m in self.live() if not m.has_results and m.disconnected_at is None)
        return [member for member in expected if now - member.last_heartbeat > timeout]

    # Messages

    def send(self, member: Member, message: Any) -> None:
        self.channel.send(member.host, message)

    def broadcast(self, message: Any) -> None:
        """Send a control message to every live process."""
        for member in self.live():
            self.send(member, message)

    def poll(self, timeout: float) -> None:
        """Handle incoming messages and process exits, waiting at most `timeout` seconds.

        If the coordinator was suspended or its machine slept, heartbeats sent in the meantime do
        not all arrive at once, so that time does not count as silence.
        """
        for sender, message in self.channel.receive(timeout):
            self._handle_message(sender, message)
        for host, reason in self.spawner.ended().items():
            self.all[host].exit_reason = reason
        now = time.monotonic()
        # The gap is the time since the last poll, beyond the wait that this one allows.
        gap, self._last_poll = now - self._last_poll - timeout, now
        for member in self.all:
            if gap > MAX_POLL_GAP:
                member.last_heartbeat = min(now, member.last_heartbeat + gap)
            # Report a departure once its exit status is known, or has been awaited long enough.
            if member.is_closed and member.absence is None and not member.is_starting:
                waited = now - (member.disconnected_at or now)
                if member.exit_reason is not None or waited > EXIT_STATUS_TIMEOUT:
                    self._on_departure(member)

    def _handle_message(self, sender: int, message: Any) -> None:
        """Handle a message from an agent or a process. None means that its connection closed."""
        if sender >= control.FIRST_AGENT:
            if isinstance(message, control.Stop) and not self._state.is_over:
                self._state.interrupt()  # The agent got SIGTERM.
            self.remote.handle_message(sender, message)
            return
        member = self.all[sender]
        if message is not None:
            member.update(message)
            self._on_message(member, message)
        # If a starting process has not connected yet, the closed connection is its predecessor's.
        elif member.addresses or not member.is_starting:
            member.disconnected_at = time.monotonic()

    def _grant_tokens(self, host: int, request: control.RequestTokens) -> None:
        """Grant budget tokens. Runs in the channel's thread, so evaluations do not delay it."""
        with self.tokens_lock:
            tokens = [self.tokens.take() for _ in range(request.count)]
            numbers = tuple(number for number in tokens if number is not None)
            self.channel.send(host, control.GrantTokens(numbers=numbers, last=None in tokens))

    def connect(self, member: Member, states: Mapping[int, bytes]) -> None:
        """Send a new process its peers' addresses, and its nodes' entries of `states`."""
        peers = [m for m in self.all if m is not member and not m.is_absent and m.addresses]
        message = control.Connect(
            addresses={peer.host: _address(peer, member) for peer in peers},
            machines=self._machine_ids(),
            nodes=control.as_tensors({r: states[r] for r in member.ranks if r in states}),
            absent=self._absent_ranks(),
            running=tuple(m.host for m in peers if member.is_starting and not m.is_starting),
            sequence=member.next_setup_sequence(),
            timeout=CONNECT_TIMEOUT + self._state.transfer_timeout(len(self.all)),
        )
        self.send(member, message)

    def rejoin(self, member: Member) -> None:
        """With `min_workers`, tell a new worker to connect to every worker set up before it."""
        peers = [peer for peer in self.all if peer.absence is None and peer.setups]
        message = control.Rejoin(
            peers={peer.host: (peer.incarnation, _address(peer, member)) for peer in peers},
            machines=self._machine_ids(),
            timeout=CONNECT_TIMEOUT,
            sequence=member.next_setup_sequence(),
        )
        self.send(member, message)

    def restore(self, member: Member, states: Mapping[int, bytes]) -> None:
        """Send an already connected process its nodes' entries of `states`."""
        message = control.Restore(
            machines=self._machine_ids(),
            nodes=control.as_tensors({r: states[r] for r in member.ranks if r in states}),
            absent=self._absent_ranks(),
            sequence=member.next_setup_sequence(),
        )
        self.send(member, message)

    def _machine_ids(self) -> tuple[int, ...]:
        """Return an arbitrary machine ID for each process."""
        agents = sorted({member.agent for member in self.all if member.agent is not None})
        return tuple(0 if m.agent is None else 1 + agents.index(m.agent) for m in self.all)

    def _absent_ranks(self) -> tuple[int, ...]:
        return tuple(sorted(rank for m in self.all if m.is_absent for rank in m.ranks))

    # Starting and killing

    def replace(self, old: Member) -> Member:
        """Replace `old` with a new `Member` and return it. Call `start` to launch its process."""
        self.all[old.host] = Member(
            host=old.host,
            ranks=old.ranks,
            agent=old.agent,
            incarnation=old.incarnation + 1,
            is_starting=True,
        )
        return self.all[old.host]

    def start(self, member: Member) -> None:
        """Start a process during the run. Raises RunError if its machine has disconnected."""
        if member.agent is None:
            self.start_local([member])
        else:
            self.remote.restart(member)

    def start_local(self, members: Iterable[Member]) -> None:
        # The first address is a local socket. With several machines, a TCP address follows.
        coordinator, *others = self.channel.addresses
        self.spawner.start(
            Assignment(
                host=member.host,
                listen=(
                    local_address(member.host),
                    *(any_port(ip_of(a)) for a in others),
                ),
                coordinator=coordinator,
                secret=self._secret,
                tls=self._tls,
                journals=self._journal_folder,
                tokens=self.tokens if self.rendezvous is None else None,
                replaces=self._replaces,
                shared=self._shared,
                replica=self.replica,
                incarnation=member.incarnation,
                definitions=self._state.definitions,
                variables=self._state.variables,
                # One process takes the steps, and only before the run has changed anything.
                steps=() if k or self._state.began else self._state.steps,
                # Do not inject the same crash into a replacement process.
                chaos=None if member.is_starting else os.getenv(fault_injection.VARIABLE) or None,
            )
            for k, member in enumerate(members)
        )

    def agents_for(self, member: Member) -> list[int | None]:
        """Return the agents that can replace `member`, its own agent first. None means local."""
        if self.rendezvous is None or self._joins_late(member):
            return [None]
        agents: list[int | None] = [*self.remote.agents_with_free_slot()]
        used_slots = sum(
            m.agent is None and m.absence is None and not self._joins_late(m) for m in self.all
        )
        if used_slots < self.rendezvous.slots:
            agents.append(None)
        return sorted(agents, key=lambda agent: agent != member.agent)

    def _joins_late(self, member: Member) -> bool:
        """Return whether a worker joins late. It then runs on this machine and uses no slot."""
        return any(map(self._state.experiment.cluster.begins_absent, member.ranks))

    def kill(self, member: Member) -> None:
        """Kill a process, directly or through its agent."""
        if member.agent is not None:
            self.channel.send(member.agent, control.Kill(host=member.host))
        elif member.host in self.spawner:
            self.spawner.kill(member.host)


def _address(peer: Member, member: Member) -> str:
    """Return the address at which `member` reaches `peer`."""
    return peer_address(peer.addresses, same_machine=peer.agent == member.agent)
