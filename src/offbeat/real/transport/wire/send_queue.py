"""The queue of frames that a socket has not accepted yet. Each `Stream` has one."""

import errno
import socket
import struct
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple, Protocol

from ....system.platforms import is_linux
from .framing import Kind, header
from .streams import Connection

BUFFERS_PER_WRITE = 64
MAX_JOINED_BYTES = 1 << 14
"""Up to this payload size, copying into one buffer is faster than a scatter write."""
MAX_SEND_BYTES = 1 << 20
"""The most bytes that are joined for one write without `sendmsg`."""
_USES_SENDMSG = is_linux()
_NO_SIGNAL = int(socket.MSG_NOSIGNAL) if _USES_SENDMSG else 0


class File(Protocol):
    """An object whose descriptor stays open for its lifetime."""

    @property
    def fd(self) -> int: ...


class _Attachment(NamedTuple):
    """A file whose descriptor is sent with the first byte of a queued view."""

    view: memoryview
    file: File


class Outbox:
    """A queue of outgoing bytes, and of the shared-memory descriptors that are sent with them.

    Args:
        host: the ID of this process, used as the source of frames.
    """

    def __init__(self, host: int) -> None:
        self._host = host
        self.nbytes = 0
        self.stalled = False
        """Whether a write failed with too many descriptors in flight. Only a retry can clear it."""
        self._views: deque[memoryview] = deque()
        self._descriptors: deque[_Attachment] = deque()

    def __bool__(self) -> bool:
        return bool(self._views)

    def append(self, kind: Kind, content: Sequence[bytes | memoryview] = ()) -> None:
        """Queue a frame. Memoryviews must have byte format."""
        self._queue(self._frame_pieces(kind, content))

    def send(self, sock: Connection, kind: Kind, content: Sequence[bytes | memoryview]) -> int:
        """Queue a frame, write without blocking, and return the number of bytes written.

        Raises:
            OSError: see `write`.
        """
        pieces = self._frame_pieces(kind, content)
        if self._views or len(pieces) > 1 or not _USES_SENDMSG:
            self._queue(pieces)
            return self.write(sock)
        frame = memoryview(pieces[0])
        try:
            sent = sock.sendmsg([frame], (), _NO_SIGNAL)
        except BlockingIOError:
            sent = 0
        if sent < frame.nbytes:
            self._queue([frame[sent:]])
        return sent

    def append_file(self, kind: Kind, file: File, content: Sequence[bytes] = ()) -> None:
        """Queue a frame with the descriptor of a file."""
        first = len(self._views)
        self.append(kind, content)
        self._descriptors.append(_Attachment(self._views[first], file))

    def write(self, sock: Connection) -> int:
        """Write queued data without blocking, and return the number of bytes written.

        Raises:
            OSError: if the connection is broken. Temporary errors are not raised.
        """
        total = 0
        self.stalled = False
        # Write once, and once more for each descriptor, which needs a `sendmsg` of its own.
        for _ in range(1 + len(self._descriptors)):
            try:
                sent = self._write_once(sock)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ETOOMANYREFS:
                    raise
                self.stalled = True
                break
            total += sent
            self.nbytes -= sent
            while sent > 0:  # Remove the written bytes from the queue.
                if sent < self._views[0].nbytes:
                    self._views[0] = self._views[0][sent:]
                    break
                sent -= self._views.popleft().nbytes
            if not self._views:
                break
        return total

    def _frame_pieces(
        self, kind: Kind, content: Sequence[bytes | memoryview]
    ) -> Sequence[bytes | memoryview]:
        """Return a frame's buffers, joined into one if the frame is small."""
        length = sum(map(len, content))
        pieces = [header(kind, self._host, length), *content]
        return [b"".join(pieces)] if length <= MAX_JOINED_BYTES else pieces

    def _queue(self, pieces: Sequence[bytes | memoryview]) -> None:
        for piece in pieces:
            if piece:
                self._views.append(memoryview(piece))
                self.nbytes += len(piece)

    def clear(self) -> None:
        """Drop everything."""
        self.nbytes, self.stalled = 0, False
        self._views.clear()
        self._descriptors.clear()

    def _next_bytes(self) -> bytes | memoryview:
        """Return the start of the queue as one buffer."""
        views, room = list[memoryview](), MAX_SEND_BYTES
        for view in islice(self._views, BUFFERS_PER_WRITE):
            if room:
                views.append(view[:room])
                room -= views[-1].nbytes
        return views[0] if len(views) == 1 else b"".join(views)

    def _write_once(self, sock: Connection) -> int:
        """Call `sendmsg` once, and return the number of bytes written.

        A descriptor arrives with the first byte of a write. So attach one only if its view is at
        the front of the queue, and stop before the next view that has one.
        """
        if not _USES_SENDMSG and isinstance(sock, socket.socket):
            return sock.send(self._next_bytes())
        if not self._descriptors and len(self._views) == 1:
            return sock.sendmsg(self._views, (), _NO_SIGNAL)
        views: list[memoryview] = []
        ancillary: list[tuple[int, int, bytes]] = []
        next_with_descriptor = self._descriptors[0].view if self._descriptors else None
        for view in islice(self._views, BUFFERS_PER_WRITE):
            if view is next_with_descriptor and not views:
                descriptor = struct.pack("@i", self._descriptors[0].file.fd)
                ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor)]
                next_with_descriptor = (
                    self._descriptors[1].view if len(self._descriptors) > 1 else None
                )
            elif view is next_with_descriptor:
                break
            views.append(view)
        sent = sock.sendmsg(views, ancillary, _NO_SIGNAL)
        if ancillary and sent:
            self._descriptors.popleft()
        return sent
