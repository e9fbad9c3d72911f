"""The coordinator's record of one process, and queries over such records.

A *member* is one child process of a real run. It hosts one or more nodes (workers or servers). An
*agent* is a helper process that starts members on another machine.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from ....core.trace import Trace
from ....engine.status import Snapshot, Status
from ....tensors.parameters import Layout
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import ExperimentSetup
from ....util.notices import Note
from ..worker import control
from ..worker.delay_injection import DelayCounts

# The values of `Member.absence` for a process that is not started when the run begins.
DEPARTED = "departed before the checkpoint"
NOT_JOINED = "has not joined yet"


@dataclass(kw_only=True, eq=False)
class Member:
    """The coordinator's record of one process.

    The life cycle of a process is as follows. Any stage may end early with an `absence`.

    1. It builds its model and sends `Ready`, which sets `addresses`.
    2. It connects to its peers and sends `SetupDone`, which sets `is_set_up`.
    3. It receives `Start` and trains, sending a `status` periodically.
    4. It sends `Done`, after which `has_results` is true, and exits.
    """

    host: int
    """The index of the process in the run. Its replacements have the same index."""
    ranks: list[int]
    """The ranks of the nodes that it runs."""
    agent: int | None = None
    """The agent that started the process, or None if the coordinator did."""
    incarnation: int = 0
    """The number of earlier processes with the same host index."""
    last_heartbeat: float = field(default_factory=time.monotonic)
    """The time of its last message, on the monotonic clock."""
    addresses: tuple[str, ...] = ()
    layout: Layout | None = None
    setups: int = 0
    """The number of `Connect`, `Rejoin` and `Restore` messages sent to it."""
    is_set_up: bool = False
    """Whether it has acknowledged the latest of those messages and is ready to start."""
    status: Status | None = None
    snapshots: list[Snapshot] | None = None
    """Its final snapshots."""
    trace: Trace | None = None
    delay_counts: dict[int, DelayCounts] = field(default_factory=dict[int, DelayCounts])
    error: str | None = None
    """The error that it reported."""
    traceback: str = ""
    is_run_error: bool = False
    disconnected_at: float | None = None
    exit_reason: str | None = None
    is_starting: bool = False
    """Whether it was started during the run and is not yet live."""
    is_joining: bool = False
    """Whether it is waiting to be admitted. Until then, its peers treat its nodes as absent."""
    absence: str | None = None
    """The reason that it is not part of the run, such as "left" or its `exit_reason`, or None."""
    awaits_join: bool = False
    """Whether the fault schedule removed it. If so, it restarts only at its scheduled join."""
    is_outdated: bool = False
    """Whether it was absent at the last restore, which makes its journal useless for `replay`."""

    @property
    def name(self) -> str:
        return "node " + " and ".join(map(str, self.ranks))

    @property
    def has_results(self) -> bool:
        """Whether its final snapshots have arrived, or were read from the final checkpoint."""
        return self.snapshots is not None

    @property
    def is_absent(self) -> bool:
        """Whether peers treat its nodes as departed, or will once they detect the departure."""
        return self.absence is not None or self.is_joining

    @property
    def is_closed(self) -> bool:
        """Whether no more messages can arrive from the process."""
        never_connected = self.exit_reason is not None and not self.addresses
        return self.disconnected_at is not None or never_connected

    @property
    def is_departing(self) -> bool:
        """Whether the process has ended or is about to. One that must leave does so once parked."""
        is_parked = self.status is not None and self.status.parked
        return self.has_results or self.is_closed or (self.awaits_join and is_parked)

    @property
    def failure(self) -> str | None:
        """The error that it reported, or how it exited once all its messages have been read."""
        return self.error or (self.exit_reason if self.is_closed else None)

    def next_setup_sequence(self) -> int:
        """Return the sequence number of a new setup message, which it must acknowledge."""
        self.setups, self.is_set_up = self.setups + 1, False
        return self.setups

    def mark_started(self) -> None:
        """Mark the process as live, and reset its heartbeat, since it is silent until `Start`."""
        self.is_starting, self.status, self.last_heartbeat = False, None, time.monotonic()

    def update(self, message: Any) -> None:
        """Update this record from a control message sent by the process."""
        self.last_heartbeat = time.monotonic()
        match message:
            case control.Ready():
                self.addresses, self.layout = message.addresses, message.layout
            case control.SetupDone():
                self.is_set_up = message.sequence == self.setups
            case control.Report() | control.Snapshots():
                # Keep a snapshot's status too, so that totals do not decrease if it now fails.
                self.status = message.status
            case control.Failed():
                self.error = Note(message.text, message.failure)
                self.traceback = message.traceback
                self.is_run_error = message.is_run_error
            case control.Done():
                self.snapshots = [node.snapshot() for node in message.nodes]
                self.trace, self.status = message.trace.trace(), message.status
                self.delay_counts = message.delay_counts
            case _:
                pass


def initial_members(setup: ExperimentSetup, resume: Checkpoint | None) -> list[Member]:
    """Return the records of all processes by host index, including absent ones."""
    members = [
        Member(host=host, ranks=[rank for rank, index in enumerate(setup.hosts) if index == host])
        for host in range(setup.host_count())
    ]
    for member in members:
        if resume is not None and set(member.ranks) & set(resume.nodes):
            continue  # It was part of the run at the checkpoint.
        if any(map(setup.experiment.cluster.begins_absent, member.ranks)):
            member.absence = NOT_JOINED
        elif resume is not None:
            member.absence = DEPARTED
    return members


def are_quiescent(live: Sequence[Member], absent: set[int]) -> bool:
    """Return whether all processes are idle and every message sent has been received.

    Each process must also have detected the departure of the `absent` ranks.
    """
    sent: dict[tuple[int, int], int] = {}  # Message counts by sending and receiving rank.
    received: dict[tuple[int, int], int] = {}
    for status in (member.status for member in live):
        if status is None or not status.idle or not absent <= status.departed:
            return False
        sent |= status.sent
        received |= status.received
    alive = {rank for member in live for rank in member.ranks}
    pairs = {pair for pair in sent | received if set(pair) <= alive}
    return all(sent.get(pair, 0) == received.get(pair, 0) for pair in pairs)


def describe_waits(members: Iterable[Member]) -> str:
    """Describe what each node is waiting for, and the age of its last heartbeat."""
    now = time.monotonic()
    return "; ".join(
        f"{wait}, last heartbeat {now - member.last_heartbeat:.1f} s ago"
        for member in members
        for wait in (member.status.waiting if member.status else [])
    )
