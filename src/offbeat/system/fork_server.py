"""Setup code that only the fork server imports, before any other module.

It outlives a SIGTERM to its whole group: a cluster, or `timeout`, may send it to all processes of a
command, and the command's own decides then. And it never looks for garbage, of which imports make
next to none.
"""

import atexit
import contextlib
import errno
import gc
import os
import signal
import socket
import time
from multiprocessing import forkserver, reduction

_HEEDED = [
    number
    for number in (signal.SIGTERM, signal.SIGHUP)
    if signal.signal(number, signal.SIG_IGN) != signal.SIG_IGN
]
# They were blocked when it was started, and would be for all whom it forks.
signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM, signal.SIGHUP})

ORPHANED_SECONDS = 0.2
"""In which it notices that its parent has ended, whose end closed the files that they shared."""
_SERVER, _PARENT = os.getpid(), os.getppid()
_receive = reduction.recvfds


def _receive_request(sock: socket.socket, size: int) -> list[int]:
    """What ends before it has said anything is no request: somebody asked whether we are ready."""
    try:
        return _receive(sock, size)
    except EOFError:
        raise ConnectionAbortedError(errno.ECONNABORTED, "no request") from None


def _freeze() -> None:
    """What is there is left alone by those who are forked, and so stays in memory once."""
    if os.getpid() == _SERVER:
        gc.freeze()


def _as_usual() -> None:
    gc.enable()
    reduction.recvfds = _receive
    # Not by the command's own handlers, which may have been in place.
    for number in _HEEDED:
        signal.signal(number, signal.SIG_DFL)


def remove_listener() -> None:
    """Remove the socket, and the folder made for it, if who started this was killed before."""
    address = forkserver._forkserver._forkserver_address  # pyright: ignore[reportAttributeAccessIssue]
    if os.getpid() != _SERVER or address is None or not os.path.exists(address):
        return
    deadline = time.monotonic() + ORPHANED_SECONDS
    while os.getppid() == _PARENT:
        if time.monotonic() > deadline:
            return  # It is there, and will do so itself.
        time.sleep(0.001)
    with contextlib.suppress(OSError):
        os.unlink(address)
        os.rmdir(os.path.dirname(address))


atexit.register(remove_listener)
gc.disable()
reduction.recvfds = _receive_request
os.register_at_fork(before=_freeze, after_in_child=_as_usual)
