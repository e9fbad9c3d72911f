"""Failure detection for TCP connections.

Between local processes, a failure closes the connection. A power loss or a cut link gives no such
signal. So each end sends a heartbeat when it has written nothing for `HEARTBEAT_SECONDS`, and
measures the peer's silence: the time since its last byte. Counting bytes instead of frames keeps a
large payload on a slow link from looking like silence. Acknowledgements do not count, because the
kernel sends them even for a hung process.

A peer is considered lost once its silence exceeds

    LIVENESS_TIMEOUT + 2 * bytes in flight / bandwidth

where bytes in flight are written but unacknowledged, and bandwidth is the recent acknowledgement
rate under load. The constant, 30 s, is three times the longest outage to tolerate (10 s). TCP
doubles its retransmission interval, so after an outage of T it can stay silent for another T, and
the remainder covers a process that is too busy to send heartbeats. The second term covers a
saturated link, where a heartbeat waits behind the data queued at both ends. A training loop
replaces the constant with its `timeout` or `patience`.
"""

import array

from ....system import linux
from .streams import Connection, sockets_of

LIVENESS_TIMEOUT = 30.0
HEARTBEAT_SECONDS = 1.0
SMOOTHING = 0.2
"""Weight of the newest sample in the bandwidth estimate."""
MIN_PROGRESS_BYTES = 1 << 16
"""The least progress, in bytes, that indicates real traffic rather than heartbeats alone."""


class Liveness:
    """The liveness state of one TCP connection. Times are monotonic, in seconds.

    Args:
        sock: a connected socket or bundle.
        now: the current time.
        min_timeout: the minimum liveness timeout.
    """

    def __init__(self, sock: Connection, now: float, min_timeout: float) -> None:
        self._sock, self._min_timeout = sock, min_timeout
        self.last_received = self.last_sent = self._measured_at = now
        self.bandwidth: float | None = None
        """Smoothed bytes acknowledged per second, or None before the first sample."""
        self.in_flight = 0
        self.written = self._acknowledged = 0
        """Total bytes written, and total bytes acknowledged at the last `measure`."""

    def wrote(self, count: int, now: float) -> None:
        """Record that the kernel accepted `count` bytes."""
        self.written += count
        self.last_sent = now

    @property
    def arrived(self) -> int:
        """Total bytes acknowledged. Equals `written` if the connection is closed."""
        try:
            return self.written - _unacknowledged(self._sock)
        except OSError, ValueError:
            return self.written

    def measure(self, now: float) -> None:
        """Update the bytes in flight and the bandwidth estimate."""
        self.in_flight = _unacknowledged(self._sock)
        acknowledged = self.written - self.in_flight
        progress, seconds = acknowledged - self._acknowledged, now - self._measured_at
        # Skip samples that do not reflect the bandwidth: no progress means an outage, and little
        # progress with nothing in flight means an idle link.
        if progress >= (1 if self.in_flight else MIN_PROGRESS_BYTES) and seconds > 0:
            newest = progress / seconds
            previous = newest if self.bandwidth is None else self.bandwidth
            self.bandwidth = previous + SMOOTHING * (newest - previous)
        self._acknowledged, self._measured_at = acknowledged, now

    def discount(self, seconds: float) -> None:
        """Deduct `seconds` from the peer's silence, because this process was not reading."""
        self.last_received += seconds

    def silence(self, now: float) -> float:
        return max(0.0, now - self.last_received)

    @property
    def timeout(self) -> float:
        """The silence, in seconds, after which the peer is considered lost."""
        if self.bandwidth is None:
            return self._min_timeout
        return self._min_timeout + 2 * self.in_flight / self.bandwidth


def _unacknowledged(connection: Connection) -> int:
    count, total = array.array("i", [0]), 0
    for sock in sockets_of(connection):
        linux.ioctl(sock, linux.TIOCOUTQ, count)
        total += count[0]
    return total
