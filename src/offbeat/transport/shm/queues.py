"""Shared-memory queues (lanes) for small frames between two processes on one machine.

To copy a small model costs little. To describe it to a socket, and to say where in a slot it lies,
takes a hundred calls of Python. On a lane one call writes a frame and one takes it.

A lane leads one way and holds a few frames. It lies in an anonymous file, which the receiver makes
and hands over once such a frame has come by the socket. What finds no room still goes there, and
every frame says how many did so before it: the receiver keeps their order. One that sleeps is woken
over the socket.

Lanes are written in C (`_queues.c`). Where that could not be compiled there are none.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from importlib.util import find_spec
from typing import TYPE_CHECKING

from ..wire.framing import FrameError
from .buffers import is_sealed, sealed_file

AVAILABLE = find_spec("offbeat.transport.shm._queues") is not None
"""Whether this installation has them."""
if TYPE_CHECKING or AVAILABLE:
    from ._queues import ROOM as ROOM
    from ._queues import SIZE as SIZE
    from ._queues import Lane as Lane
    from ._queues import fall_asleep as fall_asleep
    from ._queues import ready as ready
    from ._queues import wake_up as wake_up
    from ._queues import watch as watch

WAKE = 2
"""What `Lane.write` says if the receiver sleeps."""


def may_offer(limit: int) -> bool:
    """Whether a host that accepts frames of so many bytes can have a lane."""
    return AVAILABLE and limit >= ROOM


class LaneFile:
    """The memory of a new lane, on its way to the sender.

    Raises:
        OSError: the system has no memory or no descriptor left.
    """

    def __init__(self) -> None:
        self.fd = sealed_file("offbeat-lane", SIZE)
        weakref.finalize(self, os.close, self.fd)


class Lanes:
    """The two lanes of a connection, as far as there are any, and the order of all its frames."""

    def __init__(self) -> None:
        self.outgoing: Lane | None = None
        self.incoming: Lane | None = None
        self.sent = self._received = 0
        """Frames that have gone, and come, over the socket."""
        self._held: list[memoryview] | None = None
        """One that came over the socket before what was sent earlier had been taken."""

    def offer(self) -> LaneFile:
        """Begin to receive on a lane, whose memory the sender is to be given.

        Raises:
            OSError: the system has no memory or no descriptor left.
        """
        file = LaneFile()
        self.incoming = Lane(file.fd)
        self.incoming.passed = self._received
        return file

    def accept(self, fd: int) -> None:
        """Send on a lane that was offered, if that can be; its descriptor is closed.

        Raises:
            FrameError: it is none, or there is one already.
        """
        try:
            if not AVAILABLE:
                return
            if self.outgoing is not None or not is_sealed(fd, SIZE):
                raise FrameError("received an invalid shared-memory queue")
            with contextlib.suppress(OSError):  # Who offers goes on to read the socket.
                self.outgoing = Lane(fd)
        finally:
            os.close(fd)

    def close(self) -> None:
        """Let go of both; what was received lives on."""
        self.outgoing = self.incoming = self._held = None

    @property
    def ready(self) -> bool:
        """Whether `take` would give a frame."""
        return self._held is not None or (self.incoming is not None and self.incoming.ready)

    def take(self) -> list[memoryview] | None:
        """The next frame, unless that is still on the socket.

        Raises:
            FrameError: what is on the lane is none.
        """
        if self.incoming is None:
            return None
        try:
            parts = self.incoming.take()
        except ValueError as error:
            raise FrameError(str(error)) from None
        if parts is None and self._held is not None:
            parts, self._held = self._held, None
            self._pass()
        return parts

    def received(self, parts: list[memoryview]) -> list[memoryview]:
        """A frame has come over the socket: it, or the one on the lane whose turn is first."""
        if (earlier := self.take()) is not None:
            self._held = parts
            return earlier
        self._pass()
        return parts

    def _pass(self) -> None:
        """What was sent after the next frame of the socket may be taken."""
        self._received += 1
        if self.incoming is not None:
            self.incoming.passed = self._received
