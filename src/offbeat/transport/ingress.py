"""Ingress scheduling: receive large remote frames one at a time when that costs no throughput.

Two that arrive together share this host's line, and whoever needs the first waits until both are
nearly through. If the second is not read, its sender soon stops, for the system keeps little that
nobody reads. Then the first is here in half that time, and the second no later.
"""

from __future__ import annotations

import array
import contextlib
import fcntl
import functools
import math
import socket
import struct
import termios
from collections.abc import Callable
from pathlib import Path

from .egress import LARGE, LEAST, SOON, Turns

_RECEIVED, _LEAST_TRIP = struct.Struct("@128xQ"), struct.Struct("@148xI")
"""Where in Linux's `struct tcp_info` are the bytes that have been received, and the least time that
there and back has taken, in microseconds."""
UNREAD = 1.0
"""Seconds that anyone waits to be read: who leaves has only some for all that it has sent."""
_SO_BUF_LOCK = 72
"""Of <asm/socket.h>, since Linux 5.14: whether somebody has chosen the buffers. 0 lets the system
choose them again."""


class Intake:
    """One connection's part in this; a `Writer` for `turns`, though the other end writes.

    Args:
        sock: TCP.
        turns: of all that this host receives.
        on_turn: called in any thread when it may be read on.
    """

    def __init__(self, sock: socket.socket, turns: Turns, on_turn: Callable[[], None]) -> None:
        self._sock, self._turns, self.go_on = sock, turns, on_turn
        self._asked = self._reads = False
        self._left = self._steps = self._full = 0
        """Bytes still to be read; how often some were read, and how often half of the room."""
        self.written = 0
        """How many bytes will have been received when the frame is here."""
        self._room = math.inf
        """Bytes that the system keeps at most if nobody reads them, as far as we have said."""
        with contextlib.suppress(OSError):
            if not sock.getsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK):  # Else somebody has chosen.
                self._bound(LEAST)
        self._received, self._looked = 0, math.inf

    @property
    def arrived(self) -> int:
        """How many of them have been received; all, if the connection is gone."""
        try:
            return _info(self._sock, _RECEIVED)
        except (OSError, struct.error):
            return self.written

    def may_go_on(self, left: int) -> bool:
        """Whether to read on at once, when `left` bytes of a frame are still to be read."""
        if self._reads:
            self._steps += 1
            self._full += self._left - left > self._room / 2
        self._left = left
        if left < LARGE:
            self.leave()
            return True
        if not self._asked:
            self._asked = True
            self.written = self.arrived - _unread(self._sock) + left
        if not self._reads or self._room < math.inf:
            self._reads = self._turns.take(self) or self._room == math.inf
        return self._reads

    def leave(self) -> None:
        """Nothing more is awaited, or the connection is gone."""
        if self._asked:
            self._asked = self._reads = False
            self._turns.leave(self)
            if self._full > self._steps / 2:
                self._bound(2 * self._room)  # As a rule we read too late for what there is.
            self._steps = self._full = 0

    def tick(self, now: float) -> None:
        """See that there is room for what arrives until it is read, and on a line that is long."""
        if self._room == math.inf:
            return
        received, trip = _info(self._sock, _RECEIVED), _info(self._sock, _LEAST_TRIP) / 1e6
        if now > self._looked:
            rate = (received - self._received) / (now - self._looked)
            if (needed := (SOON + 2 * trip) * rate) > self._room:
                self._bound(needed)
        self._received, self._looked = received, now

    def _bound(self, room: float) -> None:
        """More never does harm; with less, what is on its way would be lost."""
        if room <= _largest_buffer():
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, int(room))
            # Of a connection that is in use the system would go on to offer as much as before.
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, 2 * int(room))
            self._room = room
        else:
            self._sock.setsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK, 0)
            self._room = math.inf


def _info(sock: socket.socket, field: struct.Struct) -> int:
    (value,) = field.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size))
    return value


def _unread(sock: socket.socket) -> int:
    count = array.array("i", [0])
    fcntl.ioctl(sock, termios.FIONREAD, count)
    return count[0]


@functools.cache
def _largest_buffer() -> int:
    """Bytes; what asks for more gets this."""
    try:
        return int(Path("/proc/sys/net/core/rmem_max").read_text())
    except (OSError, ValueError):
        return 0
