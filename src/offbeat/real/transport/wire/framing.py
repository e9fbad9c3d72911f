"""The frame format and its parser.

A frame is a header (magic, version, kind, source host, payload length) and an opaque payload.
"""

import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple

from .streams import Connection

MAGIC = b"OFBT"
VERSION = 4
HEADER = struct.Struct("!4sBBxxIQ")


class Kind(IntEnum):
    """The type of a frame."""

    CHALLENGE = 1
    ANSWER = 2
    WELCOME = 3
    DATA = 4
    GOODBYE = 5
    BUFFER = 6
    """Announces a shared-memory buffer by number and size. Carries its descriptor."""
    RELEASE = 7
    """Lists the tokens of borrowed buffers that the sender has released."""
    TAKEN = 8
    """Refuses a connection because a process with that ID is already connected."""
    HEARTBEAT = 9
    """An empty heartbeat. Also wakes the receiver of a shared-memory queue."""
    QUEUE = 10
    """Offers a shared-memory queue for small frames. Carries its descriptor."""
    RETIRED = 11
    """Lists the numbers of shared-memory buffers that will not be used again."""


_KINDS = {kind.value: kind for kind in Kind}


class FrameError(ConnectionError):
    """Raised when a received frame is malformed or unexpected."""


class Frame(NamedTuple):
    """A received frame. The receiver owns the payload, which is writable."""

    kind: Kind
    source: int
    payload: memoryview


def header(kind: Kind, source: int, length: int) -> bytes:
    """Return the header of a frame with a payload of `length` bytes."""
    return HEADER.pack(MAGIC, VERSION, kind, source, length)


def receive_into(sock: Connection, buffer: memoryview) -> int:
    """Receive once into `buffer` and return the number of bytes."""
    return sock.recv_into(buffer)


class FrameReader:
    """Assembles frames from a stream socket, one `recv` at a time.

    Headers are read into a small staging buffer. A payload that arrived there in full is copied
    out. Any other gets its own buffer, into which later calls receive directly.

    Args:
        limit: the maximum payload size, in bytes.
        allocate: returns a buffer for a payload of the given size.
        receive: a function like `socket.recv_into`.
        ahead: bytes to read ahead while waiting for a header, so that a small frame needs only one
            `recv`. With 0, the reader never reads past the current frame.
    """

    def __init__(
        self,
        limit: int,
        *,
        allocate: Callable[[int], bytearray | memoryview] = bytearray,
        receive: Callable[[Any, memoryview], int] = receive_into,
        ahead: int = 0,
    ) -> None:
        self.limit = limit
        self._allocate, self._receive = allocate, receive
        self._staged = memoryview(bytearray(max(ahead, HEADER.size)))
        self._staged_start = self._staged_end = 0
        """The range of unconsumed bytes in `_staged`."""
        self._header: tuple[Kind, int] | None = None
        """The kind and source of the frame whose payload is being received, if any."""
        self._payload = memoryview(b"")
        self._filled = 0
        self.drained = False
        """Whether the last `recv` was short, which means that the socket had no more data."""

    @property
    def has_staged(self) -> bool:
        """Whether the next step needs no `recv`."""
        return self._header is None and self._staged_end - self._staged_start >= HEADER.size

    @property
    def left(self) -> int:
        """The number of bytes of the current payload that have not arrived yet."""
        return self._payload.nbytes - self._filled

    def step(self, sock: Connection) -> Frame | None:
        """Receive once, unless a header is already buffered. Return the frame if it is complete.

        Raises:
            EOFError: if the peer has closed the connection.
            FrameError: if the header is invalid or announces more than `limit` bytes.
            OSError: from `recv`, including `BlockingIOError` if no data is available.
        """
        if self._header is None:
            if self._staged_end - self._staged_start < HEADER.size:
                if self._staged_start:
                    self._make_room()
                self._staged_end += self._receive_into(sock, self._staged[self._staged_end :])
                if self._staged_end - self._staged_start < HEADER.size:
                    return None
            return self._parse_header()
        self._filled += self._receive_into(sock, self._payload[self._filled :])
        if self._filled < self._payload.nbytes:
            return None
        frame = Frame(*self._header, self._payload)
        self.close()
        return frame

    def _make_room(self) -> None:
        """Move a partial header to the start of the staging buffer."""
        if self._staged_start < self._staged_end:
            partial = bytes(self._staged[self._staged_start : self._staged_end])
            self._staged[: len(partial)] = partial
        self._staged_start, self._staged_end = 0, self._staged_end - self._staged_start

    def _parse_header(self) -> Frame | None:
        """Parse the staged header. Return the frame if its whole payload is staged too."""
        magic, version, kind, source, length = HEADER.unpack_from(self._staged, self._staged_start)
        known_kind = _KINDS.get(kind)
        if magic != MAGIC or version != VERSION or known_kind is None or length > self.limit:
            raise self._header_error(magic, version, kind, length)
        start = self._staged_start + HEADER.size
        end = start + length
        if end <= self._staged_end:
            if end == self._staged_end:  # The staging buffer is now empty.
                self._staged_start = self._staged_end = 0
            else:
                self._staged_start = end
            return Frame(known_kind, source, memoryview(bytearray(self._staged[start:end])))
        self._payload = memoryview(self._allocate(length))
        self._filled = self._staged_end - start
        self._staged_start = self._staged_end
        self._payload[: self._filled] = self._staged[start : self._staged_end]
        self._header = known_kind, source
        return None

    def _receive_into(self, sock: Connection, buffer: memoryview) -> int:
        count = self._receive(sock, buffer)
        if count == 0:
            raise EOFError
        self.drained = count < buffer.nbytes
        return count

    def close(self) -> None:
        """Drop the reference to the current payload, even if it is incomplete."""
        self._header = None
        self._payload = memoryview(b"")
        self._filled = 0

    def _header_error(self, magic: bytes, version: int, kind: int, length: int) -> FrameError:
        if magic != MAGIC:
            got = bytes(self._staged[self._staged_start : self._staged_start + HEADER.size])
            return FrameError(f"expected a frame, got the bytes {got!r}")
        if version != VERSION:
            return FrameError(f"unsupported protocol version {version}; expected {VERSION}")
        if kind not in _KINDS:
            return FrameError(f"unknown frame type {kind}")
        return FrameError(f"frame of {length} bytes exceeds the limit of {self.limit}")
