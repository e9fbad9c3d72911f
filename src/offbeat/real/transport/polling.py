"""How the reactor waits for sockets: with epoll on Linux, and with `select` elsewhere."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
from collections.abc import Callable

from ...system.platforms import is_linux
from .wire.addresses import tune
from .wire.streams import Connection

READABLE, WRITABLE = 1, 4
"""The values of EPOLLIN and EPOLLOUT."""


class Waker:
    """An eventfd that `wake` makes readable. It can safely be closed at any time."""

    def __init__(self) -> None:
        self.fd = self._create()
        # Reentrant because a finalizer may interrupt `wake` and call it again. Held only briefly.
        self._lock = threading.RLock()
        self._open = True

    def wake(self) -> None:
        """Make the descriptor readable. Does nothing after `close`, as its number may be reused."""
        with self._lock:
            if self._open:
                os.eventfd_write(self.fd, 1)

    def reset(self) -> None:
        """Reset the descriptor after `wake`."""
        os.eventfd_read(self.fd)

    def close(self) -> None:
        with self._lock:
            if self._open:
                self._open = False
                self._destroy()

    def close_descriptors(self) -> None:
        """Close the descriptor in a forked child, where the inherited lock may be held forever."""
        self._lock = threading.RLock()
        self.close()

    def _create(self) -> int:
        return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def _destroy(self) -> None:
        os.close(self.fd)


class _SocketWaker(Waker):
    """A waker made of a pair of sockets."""

    def wake(self) -> None:
        with self._lock, contextlib.suppress(BlockingIOError):  # A full socket is readable.
            if self._open:
                self._writer.send(b"\0")

    def reset(self) -> None:
        self._reader.recv(4096)

    def _create(self) -> int:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        tune(self._writer, None)  # On Windows this is TCP, which would delay small writes.
        return self._reader.fileno()

    def _destroy(self) -> None:
        self._reader.close()
        self._writer.close()


class _SelectPoller:
    """The part of `select.epoll` that the reactor uses.

    Unlike epoll, it reports no hangup for a socket with an empty mask. Only remote links need that.

    Args:
        wake: makes one of the registered sockets readable.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._masks: dict[int, int] = {}
        self._is_polling = False

    def register(self, fd: int, events: int) -> None:
        self._masks[fd] = events

    def modify(self, sock: socket.socket, events: int) -> None:
        """Change a socket's mask, even while another thread is in `poll`."""
        self._masks[sock.fileno()] = events
        if self._is_polling:
            self._wake()

    def unregister(self, sock: Connection) -> None:
        del self._masks[sock.fileno()]

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        self._is_polling = True  # Set it before reading the masks, so that no change is missed.
        masks = self._masks.copy()
        readers = [fd for fd, mask in masks.items() if mask & READABLE]
        writers = [fd for fd, mask in masks.items() if mask & WRITABLE]
        readable, writable, _ = select.select(readers, writers, [], timeout)
        self._is_polling = False
        return [(fd, masks[fd]) for fd in {*readable, *writable}]

    def close(self) -> None:
        self._masks.clear()


def waker_and_poller() -> tuple[Waker, select.epoll | _SelectPoller]:
    if is_linux():
        return Waker(), select.epoll()
    waker = _SocketWaker()
    return waker, _SelectPoller(waker.wake)
