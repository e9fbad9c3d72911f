"""The socket to a peer, with its send queue and shutdown sequence. Each `Peer` has one."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Sequence

from .egress import MIN_SCHEDULED_BYTES, LinkScheduler, limit_unsent
from .polling import READABLE, WRITABLE
from .reactor import Reactor
from .wire.addresses import extend_tcp_timeout, is_local, is_tcp
from .wire.framing import Kind
from .wire.liveness import HEARTBEAT_SECONDS, Liveness
from .wire.send_queue import Outbox
from .wire.streams import Bundle, Connection, sockets_of


class Stream:
    """A socket with ordered, non-blocking writes.

    Bytes that the socket does not accept immediately wait in `outbox`. The stream starts open in
    both directions, and three events close it:

    - `send_goodbye` clears `sendable` and sets `leaving`. Flushing and reading continue.
    - `abort`, after a failed write, clears `sendable` and drops the outbox. Reading continues.
    - `end`, once the peer has left or is lost, clears both `sendable` and `reading`.

    Independently, large remote frames take turns on the link (see `egress.py` and `ingress.py`).
    `paused` means that reading waits for its turn. `_awaits_turn` and `_has_turn` track the turn
    to write.

    Args:
        sock: a connected socket. The stream takes ownership of it.
        own: the ID of this process, used as the source of frames.
        reactor: the event loop that watches the socket.
        on_ready: called by the reactor when the socket is readable or writable.
        timeout: the liveness timeout for a remote peer, in seconds.
        scheduler: the egress scheduler for large remote frames.
        on_queued: called under the lock with each change in the number of queued bytes.
    """

    def __init__(
        self,
        sock: Connection,
        *,
        own: int,
        reactor: Reactor,
        on_ready: Callable[[], None],
        timeout: float,
        scheduler: LinkScheduler,
        on_queued: Callable[[int], None],
    ) -> None:
        if not isinstance(sock, Bundle):
            sock.setblocking(False)
        self.sock = sock
        self.lock = threading.Lock()
        """Guards writes."""
        self.sendable = self.reading = True
        """Whether new frames may be queued, and whether incoming frames are still read."""
        self.leaving = False
        """Whether this end has queued GOODBYE."""
        self.paused = False
        """Whether reading is paused."""
        self.outbox = Outbox(own)
        self._on_queued = on_queued
        self._reported_bytes = 0
        """The outbox size last reported through `on_queued`."""
        self.is_local = not isinstance(sock, Bundle) and is_local(sock)
        self.shares_memory = not (isinstance(sock, Bundle) or is_tcp(sock))
        """Whether the socket carries descriptors, so that payloads can be in shared memory."""
        self.liveness = None if self.is_local else Liveness(sock, time.monotonic(), timeout)
        if not self.is_local:
            for tcp_socket in sockets_of(sock):
                extend_tcp_timeout(tcp_socket, timeout)
        self.scheduled_socket = None if self.is_local or isinstance(sock, Bundle) else sock
        """The socket, if its large frames take turns.

        Local sockets do not. Nor does a bundle of connections, which needs its buffers kept full.
        """
        self._scheduler = None if self.scheduled_socket is None else scheduler
        if self.scheduled_socket is not None:
            limit_unsent(self.scheduled_socket, 0.0)
        self._has_turn = self._awaits_turn = False
        """Whether this stream has the turn to write, and whether it is waiting for it."""
        self._timeout = timeout
        self._last_outbox_bytes, self._changed_at = 0, time.monotonic()
        """The outbox size, and when it was last seen to change."""
        self._reactor, self._on_ready = reactor, on_ready
        self._interest = READABLE
        """The epoll events that the reactor currently watches for."""
        reactor.watch(sock, self._on_event)

    def _on_event(self) -> None:
        # With an empty mask, an event can only be a hangup. epoll repeats it until the socket is
        # read, so stop writing and resume reading.
        if not self._interest:
            with self.lock:
                self.abort()
            self.pause_reading(False)
        self._on_ready()

    def tick(self, now: float) -> None:
        """Update the bandwidth estimate, and send a heartbeat if nothing was written recently."""
        if self.liveness is None:
            return
        if self.paused:
            self.liveness.last_received = now
        self.liveness.measure(now)
        if self.scheduled_socket is not None:
            limit_unsent(self.scheduled_socket, self.liveness.bandwidth or 0.0)
        with self.lock:
            is_idle = now - self.liveness.last_sent >= HEARTBEAT_SECONDS
            if is_idle and self.sendable and not self.outbox:
                self.push(Kind.HEARTBEAT)

    def is_stuck(self, now: float, max_timeout: float) -> bool:
        """Return whether the outbox has stalled for the liveness timeout or `max_timeout`.

        Called on every tick after reading has ended, when silence no longer indicates a failure.
        """
        if self._awaits_turn or self.outbox.nbytes != self._last_outbox_bytes:
            self._last_outbox_bytes, self._changed_at = self.outbox.nbytes, now
        return now - self._changed_at > min(self._timeout, max_timeout)

    def pause_reading(self, paused: bool = True) -> None:
        """Pause reading until `resume_reading`, or resume it if `paused` is False."""
        with self.lock:
            self.paused = paused
            self._update_interest()

    def resume_reading(self) -> None:
        """Resume reading. Call from any thread, with no lock held."""
        self._reactor.call_soon(self._resume_if_paused)

    def _resume_if_paused(self) -> None:
        if self.paused:
            self.pause_reading(False)
            self._on_ready()

    def send_goodbye(self) -> None:
        """Queue GOODBYE as the last frame."""
        with self.lock:
            if self.sendable:
                self.sendable, self.leaving = False, True
                self.push(Kind.GOODBYE)

    def end(self, *, drop: bool) -> None:
        """Stop reading and accepting frames. Queued frames are still sent unless `drop` is set."""
        with self.lock:
            self.sendable = self.reading = False
            if drop:
                self.drop()
            self._update_interest()

    # The `Writer` interface for egress scheduling

    @property
    def written(self) -> int:
        """Total bytes written to a remote peer."""
        return 0 if self.liveness is None else self.liveness.written

    @property
    def arrived(self) -> int:
        """Total bytes acknowledged. Equals `written` if the connection is closed."""
        return 0 if self.liveness is None else self.liveness.arrived

    def resume(self) -> None:
        """Resume writing at the start of a turn."""
        self._reactor.call_soon(self._resume_writing)

    def _resume_writing(self) -> None:
        with self.lock:  # Otherwise a concurrent `flush` might not have set `_awaits_turn` yet.
            awaits_turn = self._awaits_turn
        if awaits_turn:
            self._on_ready()  # If the peer has sent GOODBYE, this may close the connection.

    # These methods require the lock

    def push(self, kind: Kind, content: Sequence[bytes | memoryview] = ()) -> bool:
        """Queue a frame and write without blocking. Return False if the connection is broken."""
        return self.queue(kind, content, idle=not self.outbox)

    def queue(self, kind: Kind, content: Sequence[bytes | memoryview], *, idle: bool) -> bool:
        """Like `push`. `idle` says that no earlier send is pending, so it can write at once."""
        if not idle:
            self.outbox.append(kind, content)  # A later `flush` sends it.
            self._report_queued()
            return True
        if self._scheduler is not None and sum(map(len, content)) >= MIN_SCHEDULED_BYTES:
            self.outbox.append(kind, content)
            return self.flush()
        try:
            sent = self.outbox.send(self.sock, kind, content)
        except OSError:
            return self.abort()
        return self._record_write(sent)

    def flush(self) -> bool:
        """Write queued data if the scheduler allows. Return False if the connection is broken."""
        if self._scheduler is not None and self.outbox.nbytes >= MIN_SCHEDULED_BYTES:
            self._has_turn = self._scheduler.acquire(self)
            self._awaits_turn = not self._has_turn
            if self._awaits_turn:
                self._report_queued()
                self._update_interest()
                return True
        try:
            sent = self.outbox.write(self.sock)
        except OSError:
            return self.abort()
        return self._record_write(sent)

    def abort(self) -> bool:
        """Drop queued data and shut the socket down. Return False, the result of a failed write."""
        # Data that the peer already sent can still be read, followed by EOF.
        self.sendable = False
        self.drop()
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self._update_interest()
        return False

    def _record_write(self, sent: int) -> bool:
        """Account for `sent` written bytes. Return True, the result of a successful write."""
        if self.liveness is not None:
            self.liveness.wrote(sent, time.monotonic())
        if self._has_turn and not self.outbox.nbytes:
            self._end_turn()
        if not (self.outbox.nbytes or self._reported_bytes or self.leaving):
            return True  # The common case: the outbox was empty and still is.
        self._report_queued()
        if self.leaving and not self.outbox:
            # Shut down only the writing side. The peer may still be sending, so closing would reset
            # the connection and lose our data in flight. The peer closes its end after GOODBYE.
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_WR)
        self._update_interest()
        return True

    def drop(self) -> None:
        """Discard all queued data."""
        self.outbox.clear()
        self._report_queued()
        self._end_turn()

    def _end_turn(self) -> None:
        self._has_turn = self._awaits_turn = False
        if self._scheduler is not None:
            self._scheduler.release(self)

    def _report_queued(self) -> None:
        if change := self.outbox.nbytes - self._reported_bytes:
            self._reported_bytes += change
            self._on_queued(change)

    def _update_interest(self) -> None:
        """Update the events that the reactor watches for on this connection."""
        interest = READABLE if self.reading and not self.paused else 0
        if self.outbox.nbytes and not self._awaits_turn and not self.outbox.stalled:
            interest |= WRITABLE
        if interest != self._interest:
            self._interest = interest
            if isinstance(self.sock, Bundle):
                self.sock.expect(interest)
            else:
                self._reactor.expect(self.sock, interest)
