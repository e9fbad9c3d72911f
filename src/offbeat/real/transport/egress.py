"""Egress scheduling: send large remote frames one at a time when that costs no throughput.

Concurrent connections share the link, so two models of equal size both arrive late. If the local
link is the bottleneck, sending them in turn delivers the first in half the time and the second no
later. If the receivers' links are slower, concurrent sends give more throughput. To choose, the
scheduler compares the bytes acknowledged per second with one writer and with several, and measures
again every minute. Bytes written would mislead: the kernel buffers the start of every frame
immediately, whatever the link's speed.

The active writer may still be slow, because its receiver also reads in turns. The next writer is
then admitted too. Otherwise both would wait for a third process while their links are idle.

Each connection is a `Writer`. It calls `LinkScheduler.acquire` before it writes part of a large
frame, and `release` once its queue is empty. `ingress.py` uses a second scheduler for reading.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections import deque
from typing import Protocol

from ...system.linux import TCP_NOTSENT_LOWAT

MIN_SCHEDULED_BYTES = 1 << 16
"""Frames of at least this many bytes wait for their turn. Smaller ones are sent immediately."""
BUFFERED_SECONDS = 0.01
"""Seconds of unsent data that the kernel may buffer. With more, a connection would keep sending
after its turn has ended."""
MIN_BUFFERED_BYTES = 1 << 17
"""Lower bound on the kernel's buffer limit, in bytes."""
MIN_SPEEDUP = 1.25
"""Concurrent writers are allowed if they raise the throughput by at least this factor."""
SAMPLE_SECONDS = 0.05
"""Duration of one throughput sample, in seconds."""
SAMPLES_KEPT = 10
"""Number of throughput samples to keep."""
SHORT_SAMPLE_SECONDS = 0.01
"""Duration of a sample of the current throughput, in seconds."""
MAX_WAIT = 5.0
"""Maximum wait for a turn, in seconds. A waiting writer is silent and could appear to be lost."""
REMEASURE_SECONDS = 60.0
"""Seconds after which the throughput is measured again."""


def limit_unsent(sock: socket.socket, bandwidth: float) -> None:
    """Limit the kernel's unsent data to `BUFFERED_SECONDS` at `bandwidth` bytes per second."""
    limit = max(MIN_BUFFERED_BYTES, min(int(BUFFERED_SECONDS * bandwidth), 1 << 30))
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, limit)


class Writer(Protocol):
    """A connection to another machine."""

    @property
    def written(self) -> int:
        """Total bytes written."""
        ...

    @property
    def arrived(self) -> int:
        """Total bytes delivered. Equals `written` if the connection is closed."""
        ...

    def resume(self) -> None:
        """Resume writing at the start of a turn. Called from any thread, with no lock held."""
        ...


class _Throughput:
    """The recent peak throughput.

    Lower samples do not reflect the local link, since other senders may saturate the receiver.

    Args:
        sample_seconds: the duration of one sample, in seconds.
        samples: the number of samples to keep.
    """

    def __init__(self, sample_seconds: float = SAMPLE_SECONDS, samples: int = SAMPLES_KEPT) -> None:
        self._sample_seconds = sample_seconds
        self._bytes = self._seconds = 0.0
        self._rates: deque[float] = deque(maxlen=samples)

    def add(self, nbytes: int, seconds: float) -> None:
        self._bytes += nbytes
        self._seconds += seconds
        if self._seconds >= self._sample_seconds:
            self._rates.append(self._bytes / self._seconds)
            self._bytes = self._seconds = 0.0

    @property
    def peak(self) -> float | None:
        """The peak in bytes per second, or None before the first complete sample."""
        return max(self._rates, default=None)


class LinkScheduler:
    """Decides which of a process's connections may transfer a large frame.

    Args:
        max_wait: the maximum wait, and the maximum turn while others wait, in seconds. Capped at
            `MAX_WAIT`.
        low_fraction: the next writer is also admitted when throughput falls below this fraction of
            the recent peak. It must allow for acknowledgements arriving in bursts.
    """

    def __init__(self, max_wait: float = math.inf, low_fraction: float = 0.5) -> None:
        self._max_wait, self._low_fraction = max_wait, low_fraction
        self._lock = threading.Lock()
        self._writing: dict[Writer, float] = {}
        """The active writers and the start times of their turns."""
        self._arrived: dict[Writer, int] = {}
        """Bytes delivered at the last sample, for each writer with data in flight."""
        self._waiting: deque[tuple[Writer, float]] = deque()
        """The queue of waiting writers and the times at which they joined it."""
        self._waiting_arrived: dict[Writer, int] = {}
        """Bytes delivered at the last sample, for each waiting writer.

        These grow while a connection waits to be read, because the kernel fills its buffer.
        """
        self._single_writer, self._several_writers = _Throughput(), _Throughput()
        """The throughput while one writer has data in flight, and while several do."""
        self._current = _Throughput(SHORT_SAMPLE_SECONDS, 1)
        """The latest short sample, which shows whether the active writers have slowed down."""
        self._sampled_at = self._reset_at = time.monotonic()
        self._disabled = False

    def acquire(self, writer: Writer) -> bool:
        """Return whether `writer` may write now. If not, its `resume` is called later."""
        now = time.monotonic()
        with self._lock:
            has_turn = writer in self._writing
            # An active writer continues. If others wait, it also runs `_admit` once per sample.
            if has_turn and (not self._waiting or now - self._sampled_at < SHORT_SAMPLE_SECONDS):
                return True
            if not has_turn and all(waiting is not writer for waiting, _ in self._waiting):
                self._waiting.append((writer, now))
            admitted = self._admit(now)
        return self._resume_admitted(admitted, writer) or has_turn

    def release(self, writer: Writer) -> None:
        """Remove a writer that has finished or disconnected."""
        now = time.monotonic()
        with self._lock:
            self._sample(now)
            self._writing.pop(writer, None)
            self._waiting = deque((w, since) for w, since in self._waiting if w is not writer)
            admitted = self._admit(now)
        self._resume_admitted(admitted)

    def tick(self, now: float) -> None:
        """Admit waiting writers that are due. Call this frequently."""
        with self._lock:
            admitted = self._admit(now)
        self._resume_admitted(admitted)

    def disable(self) -> None:
        """Admit all writers from now on. Used at shutdown, when delayed data would be lost."""
        self._disabled = True
        self.tick(time.monotonic())

    def _resume_admitted(self, admitted: set[Writer], caller: Writer | None = None) -> bool:
        """Resume the admitted writers other than `caller`. Return whether `caller` is admitted."""
        for writer in admitted:
            if writer is not caller:
                writer.resume()
        return caller in admitted

    def _admit(self, now: float) -> set[Writer]:
        """Admit and return the writers whose turn starts now.

        The first waiting writer is admitted if no writer is active, if the link is not saturated,
        or if its wait or an active writer's turn has reached the time limit.
        """
        self._sample(now)
        admitted: set[Writer] = set()
        while self._waiting:
            writer, queued_at = self._waiting[0]
            # Also limit the turn's length, or each waiting frame would wait for the full timeout.
            since = min([queued_at, *self._writing.values()])
            may_wait = now - since < min(self._max_wait, MAX_WAIT) and not self._disabled
            if self._writing and may_wait and self._is_saturated(now):
                break
            self._waiting.popleft()
            self._writing[writer] = now
            self._arrived.setdefault(writer, writer.arrived)
            admitted.add(writer)
        return admitted

    def _sample(self, now: float) -> None:
        """Add the bytes delivered since the last call to the throughput measurements.

        A writer whose turn has ended still counts until all of its data has arrived.
        """
        total_before = sum(self._arrived.values())
        self._arrived = {writer: writer.arrived for writer in self._arrived}
        new_bytes, seconds = sum(self._arrived.values()) - total_before, now - self._sampled_at
        waiting_arrived = {writer: writer.arrived for writer, _ in self._waiting}
        if self._writing:
            throughput = self._single_writer if len(self._arrived) == 1 else self._several_writers
            throughput.add(new_bytes, seconds)
            # Bytes that reached waiting connections also used the link.
            still_waiting = waiting_arrived.keys() & self._waiting_arrived.keys()
            buffered = sum(waiting_arrived[w] - self._waiting_arrived[w] for w in still_waiting)
            self._current.add(new_bytes + buffered, seconds)
        else:
            self._current = _Throughput(SHORT_SAMPLE_SECONDS, 1)
        self._waiting_arrived = waiting_arrived
        fully_delivered = [w for w, arrived in self._arrived.items() if arrived >= w.written]
        for writer in fully_delivered:
            if writer not in self._writing:
                del self._arrived[writer]
        self._sampled_at = now

    def _is_saturated(self, now: float) -> bool:
        """Return whether the local link is saturated, so that another writer would not help."""
        if now - self._reset_at >= REMEASURE_SECONDS:
            self._reset_at = now
            self._single_writer, self._several_writers = _Throughput(), _Throughput()
        single, several = self._single_writer.peak, self._several_writers.peak
        if several is None or single is None:
            # Answer so that the missing rate gets measured: first several writers, then only one.
            return several is not None
        if (rate := self._current.peak) is not None and rate < self._low_fraction * single:
            return False  # The remote end is busy with other peers, or disconnected.
        return several < MIN_SPEEDUP * single
