"""The trace, journals and counters of one process.

The trace has the timings from which reports are made. A journal has the events that replay needs
(see `recording/journal.py`). The counters go into the process's `Status`.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from time import perf_counter_ns
from typing import Any

from ...core.messages import Codec, codec_of
from ...core.node import Node
from ...core.trace import Trace
from ...engine.causes import Cause
from ...engine.recording.journal import Journal, journal_name

MAX_ROWS = 1 << 21
"""The row limit of one host's trace, about 100 MB. It bounds memory use in long runs."""


class Records:
    """The trace, journals and counters of one host. Callers hold the host's lock.

    Args:
        folder: The directory for the nodes' journals, or None to write none.
        traces: Whether to record a trace, which grows with every step.
    """

    def __init__(self, folder: Path | None, *, traces: bool) -> None:
        self.traces = traces
        self.trace = Trace()
        self.began = perf_counter_ns()
        """Time 0 of the run on the monotonic clock, in nanoseconds."""
        self.steps = self.computed = self.bytes_sent = 0
        """Counters since the start or the last restore. `computed` counts gradients."""
        self.staleness: dict[int, int] = {}
        """The staleness of the latest gradient that each node applied."""
        self.latest = 0
        """When the last gradient was computed, in nanoseconds since the run began."""
        self.sent: Counter[tuple[int, int]] = Counter()
        self.received: Counter[tuple[int, int]] = Counter()
        """Message counts, by sender and receiver."""
        self._kinds: dict[type, tuple[int, Codec]] = {}
        """The trace ID and codec of each message type."""
        self.folder = folder
        self.incarnation = 0
        """The number of earlier processes with the same rank, which each had their own journal."""
        self.journals: dict[int, Journal] = {}
        self.waiting_since: dict[int, int] = {}
        """When each worker began a wait other than for a gradient, in nanoseconds. Tracing only."""

    @property
    def elapsed(self) -> int:
        """Nanoseconds since the run began."""
        return perf_counter_ns() - self.began

    def journal_path(self, rank: int) -> Path | None:
        return self.folder and self.folder / journal_name(rank, self.incarnation)

    def journal_lengths(self, ranks: set[int]) -> dict[str, int]:
        """Return the number of entries in these nodes' journals, by file name."""
        recorded = ranks & self.journals.keys()
        return {journal_name(r, self.incarnation): self.journals[r].count for r in recorded}

    def open(self, rank: int, machine: int, saved: bytes | None) -> None:
        """Open a node's journal, and save the state that it starts from next to it."""
        if (path := self.journal_path(rank)) is None:
            return
        self.journals[rank] = Journal(path, machine)
        state_path = path.with_suffix(".safetensors")
        state_path.unlink(missing_ok=True)
        if saved is not None:
            state_path.write_bytes(saved)

    def close(self) -> None:
        """Close the journals."""
        for journal in self.journals.values():
            journal.close()
        self.journals.clear()

    def reset(self) -> None:
        """Close the journals and reset the counters. The trace is kept."""
        self.close()
        self.waiting_since.clear()
        self.sent.clear()
        self.received.clear()
        self.steps = self.computed = self.bytes_sent = 0

    def note(self, rank: int, task: int, cause: Cause, time: int | None = None) -> None:
        """Append an event to a node's journal. Pass task 0 if the event resumes no task."""
        journal = self.journals.get(rank)
        if journal is not None:
            journal.append(task, cause, perf_counter_ns() - self.began if time is None else time)

    def limit_trace(self) -> None:
        """Stop tracing once the trace has reached `MAX_ROWS`."""
        if self.traces and self.trace.size >= MAX_ROWS:
            self.traces, self.trace.until = False, self.elapsed

    def gradient(self, rank: int, began: int, loss: float) -> None:
        """Count a computed gradient. `began` is in nanoseconds since the run began."""
        self.computed += 1
        self.latest = perf_counter_ns() - self.began
        if self.traces:
            self.trace.rows["gradients"].append((rank, began, self.latest, loss))

    def step(self, node: Node, staleness: int, mixes: int) -> None:
        """Count an optimizer step."""
        self.steps += 1
        self.staleness[node.rank] = staleness
        if self.traces:
            row = (node.rank, perf_counter_ns() - self.began, node.versions[0], staleness, mixes)
            self.trace._add_step(row, node._step_worker)

    def begin_wait(self, rank: int) -> None:
        self.waiting_since[rank] = perf_counter_ns() - self.began

    def end_wait(self, rank: int) -> None:
        since = self.waiting_since.pop(rank, None)
        if since is not None:
            self.trace.rows["waits"].append((rank, since, perf_counter_ns() - self.began))

    def fault(self, rank: int, kind: int) -> None:
        """Trace a fault. `kind` is an index into `FAULT_KINDS`."""
        if self.traces:
            self.trace.rows["faults"].append((rank, self.elapsed, kind, 1.0))

    def message(self, source: int, to: int, message: Any, sent: int, outcome: int) -> None:
        """Trace a message. `sent` is the time of sending, and `outcome` is DELIVERED or LOST."""
        if self.traces:
            cls = type(message)
            kind, codec = self._kinds.get(cls) or self._kind_of(cls)
            size, arrived = codec.size(message), perf_counter_ns() - self.began
            # A real run does not know when the transfer started, so it uses the time of sending.
            row = (source, to, kind, size, sent, sent, arrived, outcome)
            self.trace.rows["messages"].append(row)

    def _kind_of(self, cls: type) -> tuple[int, Codec]:
        self._kinds[cls] = entry = self.trace.kind(cls.__name__), codec_of(cls)
        return entry
