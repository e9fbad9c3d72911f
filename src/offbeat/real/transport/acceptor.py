"""Accept and authenticate incoming connections.

This is the listening side of the handshake in `wire/handshake.py`, used by `Transport` and by the
key-value store in `private_store.py`. A distant peer may open several connections that act as one,
called a bundle (`wire/streams.py`). They are passed on together once all have authenticated.
"""

import contextlib
import functools
import logging
import math
import os
import secrets
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from .polling import READABLE
from .reactor import Reactor
from .wire.addresses import is_tcp, listen, tune
from .wire.framing import FrameError, FrameReader, Kind, header
from .wire.handshake import (
    HANDSHAKE_FRAME_BYTES,
    NONCE_BYTES,
    PROOF_BYTES,
    check_answer,
    label_of,
    session_of,
)
from .wire.liveness import LIVENESS_TIMEOUT
from .wire.streams import Bundle, Connection, Label
from .wire.tls import has_pending

HANDSHAKE_SECONDS = 10.0
"""Time limit for an incoming connection to authenticate."""
MAX_HANDSHAKES = 256
"""Maximum number of concurrent handshakes."""
EVICTION_SECONDS = 1.0
"""Seconds before a handshake can be evicted. Allows for slow replies from a busy machine."""
MAX_LOGGED = 100
"""Maximum number of refusals logged individually per `LOG_SECONDS`."""
LOG_SECONDS = 10.0

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class _Handshake:
    """An accepted connection that is not authenticated yet."""

    sock: socket.socket
    where: str
    """The remote IP address, or empty for a Unix socket."""
    nonce: bytes
    accepted_at: float
    """Monotonic time at which the connection was accepted."""
    reader: FrameReader
    challenged: bool = False


class Acceptor:
    """Listens for connections and passes on those that authenticate with the secret.

    Runs in the reactor's thread and never blocks. Refused connections are logged.

    Args:
        addresses: the addresses to listen on. A TCP port may be 0.
        host: the ID of this process.
        secret: the run's authentication secret.
        reactor: the event loop that watches the sockets.
        may_join: returns whether the process with this ID may connect.
        on_host: called with a process's ID and its non-blocking socket or bundle.
        buffer_bytes: socket buffer size, or None for the system default.
        tls: the context for encrypting TCP connections.
        anywhere: whether wildcard addresses are allowed.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        host: int,
        secret: bytes,
        reactor: Reactor,
        may_join: Callable[[int], bool],
        on_host: Callable[[int, Connection], None],
        buffer_bytes: int | None = None,
        tls: ssl.SSLContext | None = None,
        anywhere: bool = False,
    ) -> None:
        self._tls = tls
        self._host, self._secret, self._reactor = host, secret, reactor
        self._may_join, self._on_host = may_join, on_host
        self._buffer_bytes = buffer_bytes
        self._handshakes: dict[_Handshake, None] = {}
        """Pending handshakes, oldest first."""
        self._incomplete: dict[tuple[int, bytes, int], tuple[float, dict[int, socket.socket]]] = {}
        """Partial bundles: (process ID, bundle ID, size) -> (start time, sockets by place)."""
        self._refused, self._log_interval_start = 0, time.monotonic()
        """The number of refusals in the current logging interval, and the interval's start."""
        self._listeners: dict[str, socket.socket] = {}
        try:
            for address in addresses:
                listener, reached_at = listen(address, buffer_bytes, anywhere=anywhere)
                self._listeners[reached_at] = listener
                reactor.watch(listener, functools.partial(self._accept, listener))
        except BaseException:
            self.close()
            raise
        self.addresses = tuple(self._listeners)

    def tick(self, now: float) -> None:
        """Expire overdue handshakes and resume accepting. `now` is the monotonic time."""
        for pending in [s for s in self._handshakes if now - s.accepted_at > HANDSHAKE_SECONDS]:
            self._refuse(pending, "the handshake timed out")
        self._drop_incomplete(now - LIVENESS_TIMEOUT)
        for listener in self._listeners.values():  # `_accept` may have stopped watching it.
            self._reactor.expect(listener, READABLE)
        if now - self._log_interval_start > LOG_SECONDS:
            if self._refused > MAX_LOGGED:
                _log.warning("offbeat refused %d more connections", self._refused - MAX_LOGGED)
            self._refused, self._log_interval_start = 0, now

    def close(self) -> None:
        """Stop listening, remove the socket files and refuse all pending handshakes."""
        while self._listeners:
            address, listener = self._listeners.popitem()
            self._reactor.unwatch(listener)
            listener.close()
            if address.startswith("unix:"):
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(address.removeprefix("unix:"))
        for pending in list(self._handshakes):
            self._refuse(pending, "this process is shutting down", logging.DEBUG)
        self._drop_incomplete(math.inf)

    def close_descriptors(self) -> None:
        """Close only the descriptors. For a forked child, whose parent is still listening."""
        for listener in self._listeners.values():
            listener.close()
        for pending in self._handshakes:
            pending.sock.close()
        self._drop_incomplete(math.inf)

    def _drop_incomplete(self, before: float) -> None:
        """Close the partial bundles that began before the monotonic time `before`."""
        for key in [key for key, (began, _) in self._incomplete.items() if began < before]:
            _, sockets = self._incomplete.pop(key)
            for sock in sockets.values():
                sock.close()

    def _accept(self, listener: socket.socket) -> None:
        if len(self._handshakes) >= MAX_HANDSHAKES and not self._make_room():
            # Ignore the listener until the next tick. Connections wait in the kernel's backlog.
            self._reactor.expect(listener, 0)
            return
        try:
            sock, address = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError as error:
            # Possibly out of file descriptors. Retry at the next tick instead of spinning.
            self._reactor.expect(listener, 0)
            _log.warning("offbeat cannot accept a connection: %s", error)
            return
        where = str(address[0]) if is_tcp(sock) else ""
        try:
            sock.setblocking(False)
            tune(sock, self._buffer_bytes)
            if self._tls is not None and is_tcp(sock):
                sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        except OSError as error:
            sock.close()
            self._log_refusal(where, error)
            return
        pending = _Handshake(
            sock=sock,
            where=where,
            nonce=secrets.token_bytes(NONCE_BYTES),
            accepted_at=time.monotonic(),
            reader=FrameReader(HANDSHAKE_FRAME_BYTES),
        )
        self._handshakes[pending] = None
        self._reactor.watch(sock, functools.partial(self._advance_handshake, pending))
        self._advance_handshake(pending)

    def _make_room(self) -> bool:
        """Evict the oldest handshake of the address that has the most pending handshakes.

        Return False if it is younger than `EVICTION_SECONDS`, since it may be a legitimate peer's.
        """
        ((busiest, _),) = Counter(pending.where for pending in self._handshakes).most_common(1)
        oldest = next(pending for pending in self._handshakes if pending.where == busiest)
        if time.monotonic() - oldest.accepted_at < EVICTION_SECONDS:
            return False
        self._refuse(oldest, f"{MAX_HANDSHAKES} handshakes are already in progress")
        return True

    def _challenge(self, pending: _Handshake) -> None:
        if isinstance(pending.sock, ssl.SSLSocket):
            pending.sock.do_handshake()
        pending.sock.sendall(header(Kind.CHALLENGE, self._host, NONCE_BYTES) + pending.nonce)
        pending.challenged = True

    def _advance_handshake(self, pending: _Handshake) -> None:
        """Continue a handshake as far as possible without blocking.

        Send the challenge, read and verify the answer, and pass the socket on or refuse it.
        """
        try:
            if not pending.challenged:
                self._challenge(pending)
            while (frame := pending.reader.step(pending.sock)) is None:
                if not has_pending(pending.sock):
                    return
            welcome = check_answer(
                frame,
                secret=self._secret,
                host=self._host,
                nonce=pending.nonce,
                session=session_of(pending.sock),
            )
            label = label_of(frame)
            if not self._may_join(frame.source):
                pending.sock.sendall(header(Kind.TAKEN, self._host, 0))
                raise FrameError(f"process {frame.source} is already connected")
            pending.sock.sendall(header(Kind.WELCOME, self._host, PROOF_BYTES) + welcome)
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except EOFError, ssl.SSLEOFError:
            # Port scanners and health checks disconnect early, as do clients that probe for TLS.
            if not pending.challenged:
                with contextlib.suppress(OSError):
                    # Reply in plaintext, so that a probing client can tell that TLS is required.
                    os.write(pending.sock.fileno(), header(Kind.GOODBYE, self._host, 0))
            self._refuse(pending, "disconnected during the handshake", logging.INFO)
            return
        except OSError as error:
            self._refuse(pending, str(error))
            return
        self._remove(pending)
        if label is None:
            self._on_host(frame.source, pending.sock)
        else:
            self._add_to_bundle(frame.source, label, pending.sock)

    def _add_to_bundle(self, host: int, label: Label, sock: socket.socket) -> None:
        """Add a socket to its bundle, and pass the bundle to `on_host` once it is complete."""
        key = host, label.bundle, label.size
        _, sockets = self._incomplete.setdefault(key, (time.monotonic(), {}))
        if sockets.setdefault(label.place, sock) is not sock:  # That place is already taken.
            sock.close()
        elif len(sockets) == label.size:
            del self._incomplete[key]
            self._on_host(host, Bundle([sockets[place] for place in range(label.size)]))

    def _refuse(self, pending: _Handshake, reason: str, level: int = logging.WARNING) -> None:
        self._log_refusal(pending.where, reason, level)
        self._remove(pending)
        pending.sock.close()

    def _remove(self, pending: _Handshake) -> None:
        self._handshakes.pop(pending, None)
        self._reactor.unwatch(pending.sock)

    def _log_refusal(self, where: str, reason: object, level: int = logging.WARNING) -> None:
        self._refused += 1
        if self._refused <= MAX_LOGGED:
            origin = f" from {where}" if where else ""
            _log.log(level, "offbeat refused a connection%s: %s", origin, reason)
