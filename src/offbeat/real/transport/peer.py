"""The protocol spoken with a peer after the handshake. `Mesh` has one `Peer` per connection.

A frame takes one of three routes. A small one to a local peer is copied through a shared-memory
queue (`shm/queues.py`). A large tensor for a local peer is lent: it stays in a shared buffer, and
the socket carries only a reference with a token (`shm/buffers.py`). The receiver sends the token
back when it has released the tensor. Everything else is written to the socket.
"""

import contextlib
import ctypes
import functools
import os
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence

from torch import Tensor

from ...system.allocator import HUGE_FROM_BYTES, temporary_buffer
from ...tensors.parameters import COPIED
from .egress import LinkScheduler
from .ingress import Ingress
from .reactor import Reactor
from .shm.buffers import MIN_SHARED_BYTES, Loan, Pool, ReturnedRange
from .shm.mappings import MAX_PEER_BUFFERS, DescriptorReceiver, Mappings, NoDescriptorLeft
from .shm.payload import Where, compose, split
from .shm.queues import RECEIVER_ASLEEP, QueuePair, may_offer
from .stream import Stream
from .wire.framing import FrameError, FrameReader, Kind, receive_into
from .wire.streams import has_unread

type Part = bytes | bytearray | memoryview | Tensor
READ_AHEAD_BYTES = 1 << 14
"""Bytes to read ahead while waiting for a frame header."""
PAYLOAD_OVERHEAD = 1 << 20
"""Allowance for a frame's table and padding, in bytes."""
RELEASES_PER_FRAME = 1000
MAX_DEFERRED_BYTES = 1 << 20
"""The release of a buffer of at most this many bytes can wait for the next frame or tick."""
SENDING_SECONDS = 1.0
"""A local peer counts as still sending for this many seconds after its last byte."""
_DATA = Kind.DATA  # Looking up an enum member costs as much as a call.
_NUMBER = struct.Struct("!Q")
ANNOUNCEMENT = struct.Struct("!IQ")
"""The payload of a BUFFER frame: the buffer's number and size."""


class Peer:
    """A connection to a peer. Writes hold the stream's lock; reads run in the reactor's thread.

    Args:
        host: the peer's ID.
        stream: the authenticated connection.
        reactor: the event loop that reads from it.
        on_frames: called by the reactor when the peer's shared-memory queue has frames.
        pool: shared-memory buffers for sending, and for large payloads read from the socket.
        limit: the maximum frame size, in bytes.
        is_low_traffic: whether the peer sends too little to need a queue or large, reused buffers.
        ingress: the ingress scheduler for large remote frames.
        on_release: called when a borrowed buffer is released, with this peer and whether to report
            that without waiting for the next frame. It can run in any thread, even during garbage
            collection, so it must not block.
    """

    def __init__(
        self,
        host: int,
        stream: Stream,
        *,
        reactor: Reactor,
        on_frames: Callable[[Peer], None],
        pool: Pool,
        limit: int,
        is_low_traffic: bool,
        ingress: LinkScheduler,
        on_release: Callable[[Peer, bool], None],
    ) -> None:
        self.host, self.stream, self._pool = host, stream, pool
        self.has_left = False
        """Whether the peer has sent GOODBYE."""
        self._is_local = stream.is_local
        self._shares_memory = stream.shares_memory
        self.queues = QueuePair()
        self._should_offer_queue = self._shares_memory and may_offer(limit) and not is_low_traffic
        """Whether to offer the peer a shared-memory queue when its first small frame arrives."""
        self._known: set[int] = set()
        """The numbers of this process's buffers that count toward the peer's `MAX_PEER_BUFFERS`."""
        self._announced: set[int] = set()
        """The buffers in `_known` whose descriptors have been sent."""
        self.released: deque[int] = deque()
        """Tokens of borrowed buffers that were released but not yet reported to the peer."""
        self._on_release = on_release
        self.mappings = Mappings(self._queue_release)
        self._descriptors = DescriptorReceiver()
        self._reader = FrameReader(
            limit + PAYLOAD_OVERHEAD,
            allocate=functools.partial(_frame_buffer, pool, is_low_traffic),
            receive=self._descriptors if self._shares_memory else receive_into,
            ahead=READ_AHEAD_BYTES,
        )
        self._last_partial_read = 0.0
        """Monotonic time at which a local peer last sent part of a frame."""
        self._reactor = reactor
        self._on_frames = functools.partial(on_frames, self)
        sock = stream.scheduled_socket
        self._ingress = None if sock is None else Ingress(sock, ingress, stream.resume_reading)

    # Receiving

    def receive(self) -> list[memoryview] | None:
        """Read once. Return the parts of a DATA frame if one is complete, else None.

        Raises:
            EOFError: if the peer has closed the connection.
            FrameError: if a frame is unexpected or malformed.
            OSError: from `recv`, including `BlockingIOError` if no data is available.
        """
        if (parts := self.queues.take()) is not None:  # Try the shared-memory queue first.
            return parts
        if self.has_left:
            return None
        if self.stream.paused:
            raise BlockingIOError
        try:
            frame = self._reader.step(self.stream.sock)
        except BlockingIOError, FrameError:
            raise
        except EOFError, OSError:
            # Deliver the frames that the peer left in the queue before reporting the failure.
            if (parts := self.queues.take()) is not None:
                return parts
            raise
        if self.stream.liveness is not None:
            self.stream.liveness.last_received = time.monotonic()
        if self._ingress is not None and not self._ingress.may_continue(self._reader.left):
            self.stream.pause_reading()
        if frame is None:
            if self._is_local:
                self._last_partial_read = time.monotonic()
            return None
        kind, source, payload = frame
        if source != self.host:
            raise FrameError(f"frame {kind.name} claims to be from process {source}")
        if kind is _DATA:
            parts = split(payload, self._view_shared_part, self._end_loan)
            if self._should_offer_queue and sum(map(len, parts)) <= COPIED:  # A small frame.
                self._offer_queue()
            return self.queues.received(parts)
        if kind is Kind.GOODBYE:
            self.has_left = True
            return self.queues.take()  # Frames sent before it may still be in the queue.
        self._handle_control_frame(kind, payload)
        return None

    def _handle_control_frame(self, kind: Kind, payload: memoryview) -> None:
        """Handle a heartbeat, or a frame that manages a shared-memory buffer or queue."""
        if kind is Kind.BUFFER:
            self._add_buffer(payload)
        elif kind is Kind.RELEASE:
            for token in _parse_numbers(kind, payload):
                self._end_loan(token)
        elif kind is Kind.RETIRED:
            for number in _parse_numbers(kind, payload):
                self.mappings.retire(number)
        elif kind is Kind.QUEUE:
            with contextlib.suppress(NoDescriptorLeft):  # Fall back to the socket.
                self.queues.accept(self._descriptors.take())
        elif kind is not Kind.HEARTBEAT:
            raise FrameError(f"unexpected frame {kind.name} after the handshake")

    def _view_shared_part(
        self, where: Where, buffer: int, token: int, offset: int, length: int
    ) -> memoryview:
        """Return a view of a part that is in shared memory. `Where` lists the three cases."""
        if where is not Where.RETURNED:
            return self.mappings.view(
                buffer, token, offset, length, transferred=where is Where.TRANSFERRED
            )
        view = self._pool.returned(token, self.host, offset, length)
        if view is None:
            raise FrameError(f"the peer does not own {length} bytes at {offset} of buffer {token}")
        return view

    @property
    def has_more(self) -> bool:
        """Whether buffered data can be read without waiting for an event."""
        return self._reader.has_staged or has_unread(self.stream.sock) or self.queues.ready

    @property
    def is_mid_frame(self) -> bool:
        """Whether a frame is partially received and the rest is expected."""
        if not self.stream.reading or self._reader.left <= 0:
            return False
        # A remote peer may pause while it waits for its turn; heartbeats cover its liveness.
        return not self._is_local or time.monotonic() - self._last_partial_read < SENDING_SECONDS

    @property
    def is_drained(self) -> bool:
        """Whether the last `receive` left nothing to process."""
        return self._reader.drained and not (self.has_left or self.has_more)

    def _add_buffer(self, payload: memoryview) -> None:
        fd = self._descriptors.take()
        if payload.nbytes != ANNOUNCEMENT.size:
            os.close(fd)
            raise FrameError(f"invalid BUFFER of {payload.nbytes} bytes")
        number, size = ANNOUNCEMENT.unpack(payload)
        self.mappings.add(number, size, fd)

    def _end_loan(self, token: int) -> None:
        if not self._pool.release(token, self.host):
            raise FrameError(f"the peer released buffer {token}, which it had not borrowed")

    # Sending

    def send_on_queue(self, parts: Sequence[Part]) -> bool:
        """Write a frame to the shared-memory queue in one call. Return False if that fails."""
        if (queue := self.queues.outgoing) is None:
            return False
        stream = self.stream
        with stream.lock:
            written = stream.sendable and queue.write(parts, self.queues.sent)
            if written == RECEIVER_ASLEEP:  # The receiver is asleep, so wake it through the socket.
                stream.push(Kind.HEARTBEAT)
        return written > 0

    def send(self, parts: Sequence[Part]) -> bool:
        """Queue a DATA frame and write without blocking. Return False if sending has ended."""
        stream = self.stream
        if not stream.sendable:
            return False
        prepared = [part if isinstance(part, bytes) else self._prepare_part(part) for part in parts]
        with stream.lock:
            if stream.sendable:
                content = compose(prepared, self._pop_released())
                try:
                    return self._queue_data_frame(prepared, content)
                except BaseException:  # After an interrupt, the number of bytes sent is unknown.
                    stream.abort()
                    raise
        # The frame was not sent, so cancel the loans that were made for it.
        for part in prepared:
            if isinstance(part, Loan):
                self._pool.release(part.token, self.host)
        return False

    def _queue_data_frame(
        self, prepared: Sequence[object], content: Sequence[bytes | memoryview]
    ) -> bool:
        """Queue a DATA frame, preceded by the descriptors of buffers that are new to the peer."""
        outbox = self.stream.outbox
        idle = not outbox.nbytes
        for part in prepared:
            if isinstance(part, Loan) and part.buffer.number not in self._announced:
                buffer = part.buffer
                self._announced.add(buffer.number)
                outbox.append_file(
                    Kind.BUFFER, buffer, [ANNOUNCEMENT.pack(buffer.number, buffer.size)]
                )
        self.queues.sent += 1
        return self.stream.queue(_DATA, content, idle=idle)

    def _offer_queue(self) -> None:
        """Offer the peer a shared-memory queue for its small frames, if possible."""
        self._should_offer_queue = False
        stream = self.stream
        with stream.lock, contextlib.suppress(OSError):
            if stream.sendable:
                idle = not stream.outbox.nbytes
                stream.outbox.append_file(Kind.QUEUE, self.queues.offer())
                if idle:
                    stream.flush()
        if self.queues.incoming is not None:
            self._reactor.watch_queue(self.queues.incoming, self._on_frames)

    def tick(self, now: float) -> None:
        """Send heartbeats and tune the socket buffers of a remote connection."""
        self.stream.tick(now)
        if self._ingress is not None:
            with contextlib.suppress(OSError):
                self._ingress.tick(now)

    def stop_receiving(self) -> None:
        """Leave the ingress scheduler and close the shared-memory queues in both directions."""
        if self._ingress is not None:
            self._ingress.release()
        if self.queues.incoming is not None:
            self._reactor.unwatch_queue(self.queues.incoming)
        self.queues.close()

    def release(self) -> None:
        """Send RELEASE frames for the tokens that no DATA frame has carried."""
        with self.stream.lock:
            while tokens := self._pop_released():
                if self.stream.sendable:
                    self.stream.push(Kind.RELEASE, [b"".join(map(_NUMBER.pack, tokens))])

    def retire(self, buffers: set[int]) -> None:
        """Tell the peer to unmap any of these retired buffers that were announced to it."""
        with self.stream.lock:
            announced = sorted(buffers & self._announced)
            self._known -= buffers
            self._announced -= buffers
            if announced and self.stream.sendable:
                self.stream.push(Kind.RETIRED, [b"".join(map(_NUMBER.pack, announced))])

    def _queue_release(self, token: int, length: int) -> None:
        """Queue the token of a borrowed buffer that this process no longer references."""
        self.released.append(token)
        # An extra frame is costly, so a single small release waits for the next DATA frame.
        urgent = length > MAX_DEFERRED_BYTES or len(self.released) > 1 or not self.stream.reading
        self._on_release(self, urgent)

    def _pop_released(self) -> Sequence[int]:
        if not self.released:
            return ()
        count = min(len(self.released), RELEASES_PER_FRAME)
        if count == 1:  # The common case.
            return (self.released.popleft(),)
        return [self.released.popleft() for _ in range(count)]

    def _prepare_part(
        self, part: bytearray | memoryview | Tensor
    ) -> bytes | memoryview | Loan | ReturnedRange:
        """Convert a part to bytes that will not change, or to a reference to shared memory."""
        if not isinstance(part, Tensor):
            view = memoryview(part)
            # Cast so that slices count bytes, not items. Empty views cannot always be cast.
            return view.cast("B") if view.nbytes > 0 else memoryview(b"")
        if part.nbytes < MIN_SHARED_BYTES:
            return ctypes.string_at(part.data_ptr(), part.nbytes)
        if (returned := self.mappings.transferred(part)) is not None:
            return returned
        return self._try_lend(part) or self._pool.readable(part, self.host)

    def _try_lend(self, part: Tensor) -> Loan | None:
        """Lend a tensor in shared memory, or return None if it has to use the socket."""
        if not self._shares_memory:
            return None
        try:
            loan = self._pool.lend(part, self.host)
        except OSError:
            return None
        if self._reserve_buffer(loan.buffer.number):
            return loan
        self._pool.release(loan.token, self.host)
        return None

    def _reserve_buffer(self, buffer: int) -> bool:
        """Count a buffer toward the peer's `MAX_PEER_BUFFERS`. Return False at the limit."""
        if buffer in self._known:
            return True
        with self.stream.lock:  # Other threads may be adding buffers too.
            if len(self._known) >= MAX_PEER_BUFFERS:
                return False
            self._known.add(buffer)
        return True

    def close(self) -> None:
        """Close the connection. Received payloads remain valid."""
        self._reactor.unwatch(self.stream.sock)
        self.stop_receiving()
        self.close_descriptors()

    def close_descriptors(self) -> None:
        """Close only the descriptors. In a forked child, the parent's connection stays open."""
        self.stream.sock.close()
        self._reader.close()
        self._descriptors.close()
        self.mappings.close()


def _parse_numbers(kind: Kind, payload: memoryview) -> list[int]:
    """Parse the payload of a RELEASE or RETIRED frame."""
    if payload.nbytes % _NUMBER.size:
        raise FrameError(f"invalid {kind.name} of {payload.nbytes} bytes")
    return [number for (number,) in _NUMBER.iter_unpack(payload)]


def _frame_buffer(pool: Pool, is_low_traffic: bool, size: int) -> bytearray | memoryview:
    """Return the memory for a payload that is read from the socket."""
    if is_low_traffic and size >= HUGE_FROM_BYTES:
        return temporary_buffer(size)  # The pool would keep it until the transport closes.
    return pool.buffer(size) if size >= MIN_SHARED_BYTES else bytearray(size)
