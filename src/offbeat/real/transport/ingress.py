"""Ingress scheduling: receive large remote frames one at a time when that costs no throughput.

Two concurrent frames share the local link, so neither is available until both are nearly complete.
If the second is not read, its small receive buffer fills and its sender stalls. The first frame
then arrives in half the time, and the second no later.

Each remote `Peer` with a single TCP connection has an `Ingress`, and pauses reading whenever
`may_continue` returns False. The turns are assigned by a `LinkScheduler` (see `egress.py`).
"""

from __future__ import annotations

import array
import contextlib
import functools
import math
import socket
import struct
from collections.abc import Callable
from pathlib import Path

from ...system import linux
from .egress import BUFFERED_SECONDS, MIN_BUFFERED_BYTES, MIN_SCHEDULED_BYTES, LinkScheduler

_BYTES_RECEIVED, _MIN_RTT = struct.Struct("@128xQ"), struct.Struct("@148xI")
"""`tcpi_bytes_received` and `tcpi_min_rtt` (in microseconds) of Linux's `struct tcp_info`."""
MAX_READ_WAIT = 1.0
"""Maximum seconds that a connection stays unread. A closing peer has little time to flush."""
_SO_BUF_LOCK = 72
"""From <asm/socket.h>, since Linux 5.14. Nonzero if the buffer sizes were set explicitly. Setting
it to 0 restores automatic tuning."""


class Ingress:
    """The ingress state of one connection. Acts as a `Writer` on behalf of the remote sender.

    It keeps the receive buffer small, so that a pause stalls the sender quickly, and grows it only
    when it limits the throughput. If the size was set explicitly or is left to the kernel's
    automatic tuning, reading is never paused.

    Args:
        sock: a TCP socket.
        scheduler: the scheduler for all incoming frames of this process.
        on_turn: called from any thread when reading may resume.
    """

    def __init__(
        self, sock: socket.socket, scheduler: LinkScheduler, on_turn: Callable[[], None]
    ) -> None:
        self._sock, self._scheduler = sock, scheduler
        self.resume = on_turn  # The scheduler calls it as `Writer.resume`.
        self._requested = self._has_turn = False
        """Whether a turn was requested for the current frame, and whether it was granted."""
        self._bytes_left = self._reads = self._large_reads = 0
        """Bytes left to read, number of reads, and number of reads of over half the buffer."""
        self.written = 0
        """The value that `arrived` will have when the current frame is complete."""
        self._buffer_bytes = math.inf
        """The receive buffer size in bytes, or infinity if this class does not control it."""
        with contextlib.suppress(OSError):
            if not sock.getsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK):  # Respect an explicit size.
                self._set_buffer(MIN_BUFFERED_BYTES)
        self._received, self._sampled_at = 0, math.inf
        """Total bytes received at the last tick, and its time. Infinite before the first tick."""

    @property
    def arrived(self) -> int:
        """Total bytes received. Equals `written` if the connection is closed."""
        try:
            return _tcp_info(self._sock, _BYTES_RECEIVED)
        except OSError, struct.error:
            return self.written

    def may_continue(self, left: int) -> bool:
        """Return whether to continue reading now, with `left` bytes of the frame remaining."""
        if self._has_turn:  # Count the read, so that `release` can tell if the buffer is too small.
            self._reads += 1
            bytes_read = self._bytes_left - left
            if bytes_read > self._buffer_bytes / 2:
                self._large_reads += 1
        self._bytes_left = left
        if left < MIN_SCHEDULED_BYTES:
            self.release()
            return True
        if not self._requested:
            self._requested = True
            # The frame ends `left` bytes after those that have been read from the socket so far.
            self.written = self.arrived - _unread_bytes(self._sock) + left
        # If the buffer is not under this class's control, request a turn once and read regardless.
        controls_buffer = self._buffer_bytes < math.inf
        if not self._has_turn or controls_buffer:
            self._has_turn = self._scheduler.acquire(self) or not controls_buffer
        return self._has_turn

    def release(self) -> None:
        """Give up the turn, because the frame is nearly complete or the connection is closed."""
        if self._requested:
            self._requested = self._has_turn = False
            self._scheduler.release(self)
            if self._large_reads > self._reads / 2:  # Most reads found the buffer over half full.
                self._set_buffer(2 * self._buffer_bytes)
            self._reads = self._large_reads = 0

    def tick(self, now: float) -> None:
        """Grow the receive buffer to cover the delay between reads and the link's round trip."""
        if self._buffer_bytes == math.inf:
            return
        received = _tcp_info(self._sock, _BYTES_RECEIVED)
        round_trip = _tcp_info(self._sock, _MIN_RTT) / 1e6
        if now > self._sampled_at:
            rate = (received - self._received) / (now - self._sampled_at)
            if (needed := (BUFFERED_SECONDS + 2 * round_trip) * rate) > self._buffer_bytes:
                self._set_buffer(needed)
        self._received, self._sampled_at = received, now

    def _set_buffer(self, size: float) -> None:
        """Set the receive buffer size. Only grow it: shrinking would drop data in flight."""
        if size <= _max_buffer_bytes():
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, int(size))
            # Otherwise an established connection keeps advertising its previous window.
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, 2 * int(size))
            self._buffer_bytes = size
        else:  # Only the kernel's automatic tuning can exceed the cap.
            self._sock.setsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK, 0)
            self._buffer_bytes = math.inf


def _tcp_info(sock: socket.socket, field: struct.Struct) -> int:
    (value,) = field.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size))
    return value


def _unread_bytes(sock: socket.socket) -> int:
    count = array.array("i", [0])
    linux.ioctl(sock, linux.FIONREAD, count)
    return count[0]


@functools.cache
def _max_buffer_bytes() -> int:
    """Return the kernel's cap on the receive buffer size, in bytes."""
    try:
        return int(Path("/proc/sys/net/core/rmem_max").read_text())
    except OSError, ValueError:
        return 0
