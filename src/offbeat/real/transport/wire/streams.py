"""Several TCP connections, called streams, that act as one, for links with a long round trip.

A TCP connection has at most its send buffer in flight, 4 MiB by default on Linux, whatever the
bandwidth. A `Bundle` cuts its bytes into stripes and sends each on a connection that has room, so a
slow connection carries fewer. A byte after each stripe gives the index of the next one's socket.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import select
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, Self

from ....system.linux import TCP_NOTSENT_LOWAT
from ....util.errors import RunError
from .addresses import is_local, keep_alive
from .tls import has_pending

SECONDS_PER_STREAM = 0.005
"""Open one connection per this much round-trip time, which sustains about 5 Gbit/s."""
DEFAULT_MAX_STREAMS, MAX_STREAMS = 16, 64
"""The most connections to one peer: by default, and with OFFBEAT_STREAMS."""
STRIPE_BYTES = 1 << 15
"""Stripe size in bytes. It fits a new connection's send buffer, so all ramp up together."""
MAX_UNSENT_BYTES = 1 << 18
"""Maximum unsent bytes per connection. They delay the reading of all later stripes."""
RECEIVE_BUFFER_BYTES = 1 << 22
"""Receive buffer size per connection, in bytes."""
BYTES_PER_CALL = 1 << 21
"""Maximum bytes per send or receive call, so that other peers are served too."""
LABEL = struct.Struct("!16sBB")
_ROUND_TRIP = struct.Struct("@68xI")
"""`tcpi_rtt` of Linux's `struct tcp_info`, in microseconds."""


def stream_count(round_trip: float) -> int:
    """Return the default number of connections to a peer, given the round trip in seconds."""
    return min(DEFAULT_MAX_STREAMS, max(1, math.ceil(round_trip / SECONDS_PER_STREAM)))


def stream_count_override() -> int | None:
    """Return OFFBEAT_STREAMS, or None if it is unset. Raises RunError if it is invalid."""
    if not (text := os.environ.get("OFFBEAT_STREAMS")):
        return None
    if text not in map(str, range(1, MAX_STREAMS + 1)):
        raise RunError(
            f"OFFBEAT_STREAMS is {text!r}; it must be an integer from 1 to {MAX_STREAMS}"
        )
    return int(text)


class Label(NamedTuple):
    """Identifies a connection's position in a bundle. Sent in the authenticated handshake."""

    bundle: bytes
    """A random ID that the bundle's connections share."""
    place: int
    """The index of this connection, below `size`."""
    size: int


class Bundle:
    """Connected sockets, used like one non-blocking socket by one reader and one writer.

    `fileno` is an epoll descriptor. It is readable whenever the bundle is ready for one of the
    events that were passed to `expect`.
    """

    def __init__(self, sockets: Sequence[socket.socket]) -> None:
        self.sockets, self.family = tuple(sockets), sockets[0].family
        self._room = select.poll()
        """Finds the sockets that can be written to."""
        for sock in sockets:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)
            self._room.register(sock, select.POLLOUT)
            keep_alive(sock)  # Each heartbeat uses only one socket.
            _grow_receive_buffer(sock)
        self._index_by_fd = {sock.fileno(): place for place, sock in enumerate(sockets)}
        self._writable: deque[int] = deque()
        """The indices of the sockets that had room when last polled, and were not used since."""
        self.reading = self._writing = sockets[0]
        """The sockets that carry the current incoming and outgoing stripes."""
        self._unread = self._unsent = STRIPE_BYTES
        """Bytes left in the current incoming and outgoing stripes."""
        self._epoll, self._lock = select.epoll(), threading.Lock()
        self._watched: dict[socket.socket, int] = {}
        self.expect(select.EPOLLIN)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def fileno(self) -> int:
        return self._epoll.fileno()

    def expect(self, events: int) -> None:
        """Set the epoll events for which the bundle's descriptor becomes readable."""
        self._events = events
        self._update_watched()

    def sendmsg(
        self, buffers: Iterable[memoryview], ancillary: Sequence[Any] = (), flags: int = 0
    ) -> int:
        """Like `sendmsg` on a non-blocking socket. Ignores ancillary data."""
        total = 0
        try:
            for buffer in buffers:
                view = buffer
                while view.nbytes and total < BYTES_PER_CALL:
                    if not self._unsent:
                        self._begin_stripe(flags)
                    count = self._writing.sendmsg([view[: self._unsent]], (), flags)
                    self._unsent -= count
                    total += count
                    view = view[count:]
        except BlockingIOError:
            if not total:
                raise
        finally:
            self._update_watched()
        return total

    def _begin_stripe(self, flags: int) -> None:
        """Choose a socket that has room, and send its index at the end of the previous stripe."""
        if not self._writable:
            self._writable.extend(self._index_by_fd[fd] for fd, _ in self._room.poll(0))
        if not self._writable:
            raise BlockingIOError
        self._writing.sendmsg([memoryview(bytes([self._writable[0]]))], (), flags)
        self._writing, self._unsent = self.sockets[self._writable.popleft()], STRIPE_BYTES

    def recv_into(self, buffer: memoryview) -> int:
        """Like `recv_into` on a non-blocking socket. Reads the stripes in their order."""
        total = 0
        try:
            while total < min(buffer.nbytes, BYTES_PER_CALL):
                if not self._unread and not self._read_next_index():
                    break
                if not (count := self.reading.recv_into(buffer[total : total + self._unread])):
                    break
                self._unread -= count
                total += count
        except OSError as error:
            # Deliver what has arrived. The next call fails again, except after an invalid byte.
            if not total or isinstance(error, ConnectionAbortedError):
                raise
        finally:
            self._update_watched()
        return total

    def _read_next_index(self) -> bool:
        """Move to the socket with the next stripe. Return False at the end of the input."""
        place = bytearray(1)
        if not self.reading.recv_into(place):
            return False
        if place[0] >= len(self.sockets):
            raise ConnectionAbortedError(f"invalid stream {place[0]} of {len(self.sockets)}")
        self.reading, self._unread = self.sockets[place[0]], STRIPE_BYTES
        return True

    def shutdown(self, how: int) -> None:
        for sock in self.sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(how)

    def close(self) -> None:
        """Close the descriptors. This takes no lock, so that a forked child can call it."""
        self._epoll.close()
        for sock in self.sockets:
            sock.close()

    def _update_watched(self) -> None:
        """Watch only the sockets needed next. Others may be ready or closed before their turn."""
        with self._lock:
            if self._epoll.closed:
                return
            wanted: dict[socket.socket, int] = {}
            if self._events & select.EPOLLOUT:
                has_next_socket = self._unsent or self._writable
                wanted = dict.fromkeys(
                    [self._writing] if has_next_socket else self.sockets, select.EPOLLOUT
                )
            if self._events & select.EPOLLIN:
                wanted[self.reading] = wanted.get(self.reading, 0) | select.EPOLLIN
            for sock, _ in self._watched.items() - wanted.items():
                self._epoll.unregister(sock)
            for sock, events in wanted.items() - self._watched.items():
                self._epoll.register(sock, events)
            self._watched = wanted


type Connection = socket.socket | Bundle


def sockets_of(connection: Connection) -> Sequence[socket.socket]:
    return connection.sockets if isinstance(connection, Bundle) else (connection,)


def has_unread(connection: Connection) -> bool:
    """Return whether TLS has buffered data that polling the descriptor will not report."""
    return has_pending(connection.reading if isinstance(connection, Bundle) else connection)


def dial_bundle(
    dial: Callable[[Callable[[socket.socket], bytes]], socket.socket], count: int | None
) -> Connection:
    """Open as many connections as the link needs, or `count`.

    The count depends on the round trip, which is known once the first socket has connected. So that
    socket's label callback starts the others in threads, and all handshakes overlap.

    Args:
        dial: opens one connection. It calls its argument with the socket to get the label.
    """
    bundle_id, others = secrets.token_bytes(16), list[Future[socket.socket]]()

    def first_label(sock: socket.socket) -> bytes:
        size = 1 if is_local(sock) else count or _streams_needed(sock)
        for place in range(1, size):
            others.append(pool.submit(dial, lambda _, at=place: LABEL.pack(bundle_id, at, size)))
        return LABEL.pack(bundle_id, 0, size) if others else b""

    with contextlib.ExitStack() as cleanup:
        try:
            with ThreadPoolExecutor(MAX_STREAMS) as pool:
                first = cleanup.enter_context(dial(first_label))
        finally:
            # If any connection has failed, `cleanup` closes those that succeeded.
            for other in others:
                if other.done() and other.exception() is None:
                    cleanup.enter_context(other.result())
        connection = Bundle([first, *(other.result() for other in others)]) if others else first
        cleanup.pop_all()
    return connection


def _grow_receive_buffer(sock: socket.socket) -> None:
    """Grow the receive buffer to `RECEIVE_BUFFER_BYTES`.

    Linux grows it with the rate at which the socket is read, but a bundle is read in order, so its
    sockets hold each other back for many round trips. SO_RCVBUF is usually capped at 208 KiB.
    A low-water mark is not, and the buffer stays large after the mark is reset.
    """
    for mark in (RECEIVE_BUFFER_BYTES, 1):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, mark)


def _streams_needed(sock: socket.socket) -> int:
    if (count := stream_count(_round_trip(sock))) == 1:
        return 1
    # A busy machine can delay one packet, so measure again.
    with socket.create_connection(sock.getpeername()[:2], sock.gettimeout()) as probe:
        return min(count, stream_count(_round_trip(probe)))


def _round_trip(sock: socket.socket) -> float:
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ROUND_TRIP.size)
    return _ROUND_TRIP.unpack(info)[0] / 1e6
