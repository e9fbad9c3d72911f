"""Shared-memory queues for small frames between two processes on one machine.

Copying a small model is cheap, but sending it through a socket or a shared buffer takes about a
hundred Python calls. A queue needs one call to write a frame and one to read it.

A queue is one-way and holds a few frames. The receiver creates it in an anonymous file, and sends
the descriptor when the first small frame arrives on the socket. Frames that do not fit still use
the socket. To preserve the order, each frame in a queue records how many socket frames preceded it.
A sleeping receiver is woken through the socket.

Queues are a C extension, documented in `_queues.pyi`, and are unavailable if it was not built.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from importlib.util import find_spec
from typing import TYPE_CHECKING

from ..wire.framing import FrameError
from .buffers import is_sealed, sealed_file

AVAILABLE = find_spec("offbeat.real.transport.shm._queues") is not None
"""Whether the C extension is installed."""
if TYPE_CHECKING or AVAILABLE:
    from ._queues import ROOM as MAX_FRAME_BYTES
    from ._queues import SIZE as SIZE
    from ._queues import Lane as FrameQueue
    from ._queues import fall_asleep as fall_asleep
    from ._queues import ready as ready
    from ._queues import wake_up as wake_up
    from ._queues import watch as watch

RECEIVER_ASLEEP = 2
"""The result of `FrameQueue.write` if the receiver is asleep."""


def may_offer(limit: int) -> bool:
    """Return whether a process with a frame size limit of `limit` bytes can offer a queue."""
    return AVAILABLE and limit >= MAX_FRAME_BYTES


class QueueFile:
    """The file behind a new queue, kept open until its descriptor is sent.

    Raises:
        OSError: if memory or file descriptors are exhausted.
    """

    def __init__(self) -> None:
        self.fd = sealed_file("offbeat-queue", SIZE)
        weakref.finalize(self, os.close, self.fd)


class QueuePair:
    """A connection's optional queues, one per direction. Orders their frames with the socket's."""

    def __init__(self) -> None:
        self.outgoing: FrameQueue | None = None
        self.incoming: FrameQueue | None = None
        self.sent = self._received = 0
        """The numbers of frames sent and received through the socket."""
        self._held: list[memoryview] | None = None
        """A socket frame that is held back until earlier frames in the queue have been read."""

    def offer(self) -> QueueFile:
        """Create the incoming queue and return its file, to be passed to the sender.

        Raises:
            OSError: if memory or file descriptors are exhausted.
        """
        file = QueueFile()
        self.incoming = FrameQueue(file.fd)
        self.incoming.passed = self._received
        return file

    def accept(self, fd: int) -> None:
        """Use an offered queue for sending, if possible. Always closes `fd`.

        Raises:
            FrameError: if `fd` is not a valid queue, or there is already an outgoing queue.
        """
        try:
            if not AVAILABLE:
                return
            if self.outgoing is not None or not is_sealed(fd, SIZE):
                raise FrameError("received an invalid shared-memory queue")
            with contextlib.suppress(OSError):  # On failure, the peer still reads the socket.
                self.outgoing = FrameQueue(fd)
        finally:
            os.close(fd)

    def close(self) -> None:
        """Release both queues. Received frames remain valid."""
        self.outgoing = self.incoming = self._held = None

    @property
    def ready(self) -> bool:
        """Whether `take` would return a frame."""
        return self._held is not None or (self.incoming is not None and self.incoming.ready)

    def take(self) -> list[memoryview] | None:
        """Return the next frame, or None if it has to be read from the socket or has not arrived.

        Raises:
            FrameError: if the queue contains an invalid frame.
        """
        if self.incoming is None:
            return None
        try:
            parts = self.incoming.take()
        except ValueError as error:
            raise FrameError(str(error)) from None
        if parts is None and self._held is not None:
            parts, self._held = self._held, None
            self._count_socket_frame()
        return parts

    def received(self, parts: list[memoryview]) -> list[memoryview]:
        """Return a new socket frame, or hold it back and return an earlier one from the queue."""
        if (earlier := self.take()) is not None:
            self._held = parts
            return earlier
        self._count_socket_frame()
        return parts

    def _count_socket_frame(self) -> None:
        """Count a delivered socket frame, which unblocks the queue frames sent after it."""
        self._received += 1
        if self.incoming is not None:
            self.incoming.passed = self._received
