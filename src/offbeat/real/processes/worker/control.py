"""Control messages between a run's coordinator, its members (child processes) and remote agents.

    member -> coordinator   Ready, SetupDone, Report, Snapshots, Captured, RequestTokens,
                            Failed, Done
    coordinator -> member   Connect, Start, TakeSnapshots, Pause, Capture, Proceed, Restore, Slow,
                            Leave, GrantTokens, Stop, Finish, Close, Abort, Rejoin, Evict
    agent -> coordinator    Offer, Exited, Journal, Stop (on SIGTERM under srun)
    coordinator -> agent    Assigned, Refused, Kill, RunEnded

Messages are dataclasses serialized by `offbeat.encoding`. They use the same transport as messages
between nodes, so every sender has authenticated with the run's secret.

A member is identified by its *host* index, and its *incarnation* counts the earlier processes with
that index. An agent starts members on another machine. A run without faults goes through Ready,
Connect, SetupDone, Start, Stop (if it ends early), Finish, Done and Close.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from ....core.trace import STEP_WORKERS, Trace
from ....engine.status import Snapshot, Status
from ....experiments.identity.imported_code import Checksums
from ....tensors.parameters import Layout
from ....util.errors import Failure
from .delay_injection import DelayCounts

FIRST_AGENT = 0x8000_0000
"""The lowest index of an agent. Members have lower indices."""


@dataclass(frozen=True, kw_only=True)
class SerializedSnapshot:
    """The serializable form of a `Snapshot`.

    If all workers share their `parameters`, these are empty except on the first live worker.
    """

    rank: int
    is_server: bool
    parameters: Tensor
    states: tuple[Any, ...]

    @classmethod
    def of(cls, snapshot: Snapshot) -> SerializedSnapshot:
        return cls(
            rank=snapshot.rank,
            is_server=snapshot.is_server,
            parameters=snapshot.parameters,
            states=tuple(snapshot.states.values()),
        )

    def snapshot(self) -> Snapshot:
        states = {type(state): state for state in self.states}
        return Snapshot(self.rank, self.is_server, self.parameters, states)


@dataclass(frozen=True, kw_only=True)
class SerializedTrace:
    """The serializable form of a `Trace`."""

    columns: dict[str, dict[str, NDArray[Any]]]
    step_workers: NDArray[Any]
    kinds: tuple[str, ...]
    until: int | None

    @classmethod
    def of(cls, trace: Trace) -> SerializedTrace:
        workers, kinds = trace.table(STEP_WORKERS)["worker"].copy(), tuple(trace.kinds)
        return cls(columns=trace.columns(), step_workers=workers, kinds=kinds, until=trace.until)

    def trace(self) -> Trace:
        trace = Trace.of_columns(self.columns, self.kinds)
        trace.rows[STEP_WORKERS].extend(self.step_workers)
        trace.until = self.until
        return trace


def as_tensors(states: Mapping[int, bytes]) -> dict[int, Tensor]:
    """Convert serialized node states, by rank, to byte tensors for sending."""
    return {
        rank: torch.frombuffer(bytearray(state), dtype=torch.uint8)
        for rank, state in states.items()
    }


@dataclass(frozen=True, kw_only=True)
class Ready:
    """Reports that the model is built, with the addresses on which the member listens."""

    addresses: tuple[str, ...]
    layout: Layout
    code: dict[str, Checksums] = field(default_factory=dict[str, Checksums])
    has_same_steps: bool = True


@dataclass(frozen=True, kw_only=True)
class SetupDone:
    """Acknowledges `Connect`, `Rejoin` or `Restore`: the member is connected and ready to start.

    Args:
        sequence: The sequence number of the acknowledged message.
    """

    sequence: int


@dataclass(frozen=True, kw_only=True)
class Report:
    """A member's status, which also serves as its heartbeat."""

    status: Status


@dataclass(frozen=True, kw_only=True)
class Snapshots:
    """The answer to `TakeSnapshots`.

    Args:
        taken_ns: When the snapshots were taken, on the clock of the member's trace.
        journal_lengths: The number of entries in each node's journal by then, by file name.
    """

    request_id: int
    nodes: tuple[SerializedSnapshot, ...]
    status: Status
    taken_ns: int
    journal_lengths: dict[str, int]


@dataclass(frozen=True, kw_only=True)
class Failed:
    """A member's fatal error, in one line, and the frames of the user's code that raised it."""

    text: str
    failure: Failure = Failure.OTHER
    traceback: str = ""
    is_run_error: bool = False
    """Whether it is a `RunError`, as a method's errors are, unlike those of the model or data."""


@dataclass(frozen=True, kw_only=True)
class Done:
    """A member's final results, which it also sends after a failure."""

    nodes: tuple[SerializedSnapshot, ...]
    trace: SerializedTrace
    status: Status
    delay_counts: dict[int, DelayCounts]


@dataclass(frozen=True, kw_only=True)
class Captured:
    """The answer to `Capture`: each node's serialized state, or the reason for failure."""

    request_id: int
    nodes: dict[int, Tensor]  # (bytes,) uint8
    refusal: str | None = None


@dataclass(frozen=True, kw_only=True)
class RequestTokens:
    """Requests `count` budget tokens in advance."""

    count: int


@dataclass(frozen=True, kw_only=True)
class Connect:
    """Connect to the given peers and create the nodes.

    Args:
        addresses: The peers' addresses, by host index.
        machines: An arbitrary machine ID for each process.
        nodes: The states to restore, by rank. A node without one starts from its initial state.
        absent: The ranks that have already departed.
        running: For a member that starts late, the running peers that it must dial.
        sequence: The sequence number. Another `Connect` follows if a process fails in the meantime.
        timeout: Seconds for all peers to connect. Large states can delay a peer's `Connect`.
    """

    addresses: dict[int, str]
    machines: tuple[int, ...]
    timeout: float
    nodes: dict[int, Tensor] = field(default_factory=dict[int, Tensor])  # (bytes,) uint8
    absent: tuple[int, ...] = ()
    running: tuple[int, ...] = ()
    sequence: int = 0


@dataclass(frozen=True, kw_only=True)
class Rejoin:
    """Replaces `Connect` for a worker that joins a running job with `min_workers`.

    Args:
        peers: the incarnation and address of each worker to connect to.
    """

    peers: dict[int, tuple[int, str]]
    machines: tuple[int, ...]
    timeout: float
    sequence: int


@dataclass(frozen=True, kw_only=True)
class Evict:
    """Disconnect from a worker that was removed from the run."""

    rank: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Restore:
    """Discard the nodes and their pending work, and recreate them. See `Connect` for the fields."""

    machines: tuple[int, ...]
    nodes: dict[int, Tensor] = field(default_factory=dict[int, Tensor])  # (bytes,) uint8
    absent: tuple[int, ...] = ()
    sequence: int = 0


@dataclass(frozen=True, kw_only=True)
class Start:
    """Start the roles.

    Args:
        began: The run's time 0 on the coordinator's monotonic clock, in nanoseconds.
        boot_id: The boot ID of the coordinator's machine.
        elapsed: Nanoseconds since the run began.
        ending: Whether to compute no gradients, as after `Stop`.
        drops_gradients: The coordinator's `Experiment.drops_gradients`, which a checkpoint may set.
    """

    began: int
    boot_id: str
    elapsed: int
    ending: bool
    drops_gradients: bool


def boot_id() -> str:
    """Return an ID that is unique to this machine and boot, or the host name if unavailable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return socket.gethostname()


@dataclass(frozen=True, kw_only=True)
class TakeSnapshots:
    """Send snapshots of the nodes. `request_id` identifies the request."""

    request_id: int


@dataclass(frozen=True, kw_only=True)
class GrantTokens:
    """Grants budget tokens by number. `last` means that the budget is exhausted."""

    numbers: tuple[int, ...]
    last: bool


@dataclass(frozen=True, kw_only=True)
class Slow:
    """Multiply the duration of subsequent gradients by `factor`."""

    factor: float


@dataclass(frozen=True, kw_only=True)
class Pause:
    """Pause each worker before its first round at or after `at_round`, which may be per rank."""

    pause_id: int
    at_round: int | dict[int, int]


@dataclass(frozen=True, kw_only=True)
class Capture:
    """Send the complete state of each node. `request_id` identifies the request."""

    request_id: int
    abandon: bool = False
    """Whether to stop training and skip the all-reduces that are blocked by `min_workers`."""


@dataclass(frozen=True, kw_only=True)
class Proceed:
    """Resume after `Pause`."""


@dataclass(frozen=True, kw_only=True)
class Leave:
    """Depart at the next round."""


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Stop computing gradients, but keep handling messages."""


@dataclass(frozen=True, kw_only=True)
class Finish:
    """Send the final results."""


@dataclass(frozen=True, kw_only=True)
class Close:
    """Close the connections, which the peers no longer need."""


@dataclass(frozen=True, kw_only=True)
class Abort:
    """Exit immediately."""


@dataclass(frozen=True, kw_only=True)
class Offer:
    """An agent's offer to start `slots` processes, with its own experiment configuration.

    `hosts` lists the indices that it must be assigned, if a launcher has numbered the processes.
    """

    slots: int
    experiment: dict[str, Any]
    versions: dict[str, str]
    hosts: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Assigned:
    """The host indices of the processes that the agent must start."""

    hosts: tuple[int, ...]
    journals: bool
    """Whether the processes record journals for `replay`."""
    replaces: bool
    """Whether a failed process that the method requires is restarted."""
    incarnation: int
    """The number of earlier processes with these indices."""


@dataclass(frozen=True, kw_only=True)
class Refused:
    """The reason that an agent was rejected, in one line."""

    text: str


@dataclass(frozen=True, kw_only=True)
class Kill:
    """Kill the process with this host index."""

    host: int


@dataclass(frozen=True, kw_only=True)
class Exited:
    """Reports that one of the agent's processes has exited."""

    host: int
    reason: str
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Journal:
    """A chunk of a file in the agent's journal directory, beginning at byte `start`."""

    name: str
    start: int
    content: bytes
    last: bool


@dataclass(frozen=True, kw_only=True)
class RunEnded:
    """The run is over."""

    stop: str
    error: str | None = None
    notes: list[str] = field(default_factory=list[str])
