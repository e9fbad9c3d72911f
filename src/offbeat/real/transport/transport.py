"""Point-to-point transport of frames between processes, over a full mesh of stream sockets.

A frame is one message, made of bytes and tensors. `Transport` is the interface through which real
runs send a method's messages and their control messages. `Mesh` implements it.
"""

import functools
import os
import time
import traceback
import weakref
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import Self

from torch import Tensor

from .acceptor import Acceptor
from .mesh import Mesh
from .peer import Part
from .wire.handshake import DuplicatePeerError, PeerTimeoutError, dial
from .wire.liveness import LIVENESS_TIMEOUT
from .wire.streams import Connection, dial_bundle, sockets_of, stream_count_override
from .wire.tls import TLS

RETRY_SECONDS = 0.1
"""Delay between attempts to reconnect."""


class Transport:
    """The connections from one process to its peers, and the thread that serves them.

    Callbacks run in that thread, one at a time and with no lock held. A running callback blocks
    receiving, `close` and `abort`. Callbacks can start before `connect` returns and continue until
    `close` returns. The thread is not a daemon, so call `close` or `abort`, or use a `with` block,
    before the program exits.

    Lost peers can reconnect and new peers can join; see `connect`.

    Args:
        host: the ID of this process.
        listen: one or more addresses: "unix:/path" (a new file), "tcp:ip:port", or "tcp:[ip]:port"
            for IPv6. Port 0 selects any free port, and "first-last" the first free one.
        secret: the authentication secret shared by all processes of the run.
        on_frame: called with the sender's ID and the frame's parts, in send order per sender. The
            callback owns the parts, which are writable and are recycled once unreferenced.
        on_lost: called with a peer's ID and whether it closed gracefully, once per connection and
            after its last frame. Not called as a result of this transport's `close` or `abort`. If
            the thread fails, `on_error` is called and all peers are lost.
        on_error: called with an exception from a callback, or a `ConnectionError` for a peer's
            protocol violation. Prints it by default. Refused connections are only logged.
        on_joined: called with the ID of a newly connected peer, before its first frame.
        on_tick: called every `tick` seconds.
        tick: interval in seconds, also used to check handshake and liveness timeouts.
        patience: liveness timeout in seconds for remote peers. It is extended on slow links; see
            `wire/liveness.py`.
        max_frame_bytes: maximum size of a sent or received frame.
        socket_buffer_bytes: socket buffer size, or None for the system default.
        tls: certificates for encrypting TCP connections. Use them in all processes or in none.
        terse: IDs of low-traffic processes that need no shared-memory queue. The memory of their
            large frames is freed instead of reused.

    Raises:
        ValueError: if an address is invalid or the secret is empty.
        OSError: if an address is in use or is not local.
    """

    def __init__(
        self,
        host: int,
        listen: str | Sequence[str],
        secret: bytes,
        on_frame: Callable[[int, list[memoryview]], None],
        on_lost: Callable[[int, bool], None],
        *,
        on_error: Callable[[BaseException], None] = traceback.print_exception,
        on_joined: Callable[[int], None] = lambda host: None,
        on_tick: Callable[[], None] = lambda: None,
        tick: float = 0.1,
        patience: float = LIVENESS_TIMEOUT,
        max_frame_bytes: int = 1 << 38,
        socket_buffer_bytes: int | None = None,
        tls: TLS | None = None,
        terse: Container[int] = (),
    ) -> None:
        if not secret:
            raise ValueError(f"process {host}: the secret is empty")
        self.host = host
        self._secret = secret
        self._stream_count = stream_count_override()
        self._max_frame_bytes = max_frame_bytes
        self._buffer_bytes = socket_buffer_bytes
        self._tls = None if tls is None else tls.context(server=False)
        self._dialed: set[int] = set()
        """Peers that this process has dialed, whose connections are not yet in the mesh."""
        self._mesh = mesh = Mesh(
            host,
            on_frame=on_frame,
            on_lost=on_lost,
            on_joined=on_joined,
            on_error=on_error,
            on_tick=on_tick,
            tick=tick,
            timeout=patience,
            limit=max_frame_bytes,
            terse=terse,
        )
        self.pool = mesh.pool
        """Allocates shared-memory tensors that are sent to local peers without a copy."""
        try:
            acceptor = Acceptor(
                [listen] if isinstance(listen, str) else listen,
                host=host,
                secret=secret,
                reactor=mesh.reactor,
                may_join=lambda other: other != host and not mesh.is_live(other),
                on_host=mesh.adopt,
                buffer_bytes=socket_buffer_bytes,
                tls=None if tls is None else tls.context(server=True),
            )
        except BaseException:
            mesh.reactor.close_descriptors()
            raise
        self.addresses = acceptor.addresses
        """The addresses at which peers reach this process, in the order of `listen`."""
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                after_in_child=functools.partial(_close_in_child, weakref.ref(mesh)),
            )
        mesh.start(acceptor)

    @property
    def address(self) -> str:
        """The first of `addresses`."""
        return self.addresses[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.close()
        else:
            self.abort()

    def connect(
        self, addresses: Mapping[int, str], timeout: float, *, there: Collection[int] = ()
    ) -> None:
        """Connect to all processes in `addresses` within `timeout` seconds.

        Both ends must call this; the lower ID initiates the connection. A process that joins late
        or reconnects lists the running peers in `there`, and those need not call anything. This
        process and connected peers are skipped, so repeated calls add peers.

        Raises:
            PeerTimeoutError: if a peer does not connect in time.
            ConnectionError: if a peer refuses the connection.
        """
        self._forbid_in_callback("connect")
        deadline = time.monotonic() + timeout
        # Wait for these counts to rise, which also detects a connection that closes immediately.
        joined_before = {host: self._mesh.joined[host] for host in addresses}
        dialed = frozenset(self._dialed)
        unconnected = [h for h in sorted(addresses) if h != self.host and not self._mesh.is_live(h)]
        for host in unconnected:
            if host not in dialed and (host in there or host > self.host):
                self._dial(host, addresses[host], deadline, retry=bool(there))

        def missing() -> list[int]:
            return [host for host in unconnected if self._mesh.joined[host] == joined_before[host]]

        with self._mesh.changed:
            self._mesh.changed.wait_for(
                lambda: self._mesh.ended or self._mesh.leaving or not missing(),
                deadline - time.monotonic(),
            )
            if absent := missing():
                is_closed = self._mesh.leaving or self._mesh.ended
                when = "before this transport was closed" if is_closed else f"within {timeout} s"
                names = ", ".join(f"process {h} at {addresses[h]}" for h in absent)
                raise PeerTimeoutError(f"process {self.host}: {names} did not connect {when}")

    def _dial(self, host: int, address: str, deadline: float, *, retry: bool) -> None:
        """Connect to a peer, and hand the connection to the mesh in the transport thread."""
        while True:
            try:
                dial_one = functools.partial(
                    dial,
                    address,
                    host=self.host,
                    to=host,
                    secret=self._secret,
                    timeout=max(0.0, deadline - time.monotonic()),
                    buffer_bytes=self._buffer_bytes,
                    tls=self._tls,
                )
                sock = dial_bundle(dial_one, self._stream_count)
                break
            except DuplicatePeerError:
                # The peer may not have noticed yet that the previous process with our ID is gone.
                if not retry or time.monotonic() + RETRY_SECONDS > deadline:
                    raise
                time.sleep(RETRY_SECONDS)
        self._dialed.add(host)
        if not self.call_soon(functools.partial(self._adopt, host, sock)):
            sock.close()

    def _adopt(self, host: int, sock: Connection) -> None:
        try:
            self._mesh.adopt(host, sock)
        finally:
            self._dialed.discard(host)

    def send(self, to: int, *parts: Part) -> bool:
        """Send the parts as one frame. Thread-safe and non-blocking.

        Each part is a bytes-like object or a contiguous CPU tensor. Bytes, tensors from `pool` and
        transferred tensors (see `is_given`) are not copied and must not be modified afterwards;
        `changed_after_send` detects this for `pool` tensors. Other tensors are copied.

        Returns:
            True if the frame was written or queued, which does not guarantee delivery. False if it
                was dropped because the peer is lost or this transport is closing.

        Raises:
            ValueError: if the peer was never connected or the frame is too large.
        """
        peer = self._mesh.peers.get(to)
        if peer is None:
            raise ValueError(
                f"process {self.host} is not connected to process {to}; call connect() first"
            )
        if peer.send_on_queue(parts):
            return True
        length = 0
        for part in parts:
            length += len(part) if isinstance(part, (bytes, bytearray)) else part.nbytes
        if length > self._max_frame_bytes:
            raise ValueError(
                f"process {self.host}: a frame of {length} bytes for process {to} "
                f"exceeds the limit of {self._max_frame_bytes}"
            )
        return peer.send(parts)

    def changed_after_send(self) -> str | None:
        """Return an error message if a tensor was modified after it was sent, else None.

        Checks only tensors from `pool` that their receivers have not released yet.
        """
        return self.pool.changed_after_send()

    def concatenate(self, pieces: Sequence[Tensor], *, read_only: bool = False) -> Tensor | None:
        """Concatenate flat tensors of one dtype without copying, or return None if impossible.

        Each piece must be a whole payload received in shared memory or a tensor from `pool`, and
        must start at the page offset it will have in the result (see `contiguous.padding`). The
        result keeps the pieces alive. It is writable unless `read_only` is set, which saves a later
        check for modified pages.
        """
        return self._mesh.concatenate(pieces, read_only=read_only)

    def is_given(self, tensor: Tensor) -> bool:
        """Return whether the sender transferred ownership of a received tensor to this process.

        Such a tensor comes from `pool.tensor(given=True)`. It can be modified and then sent back
        whole without a copy. After that both processes share it, and neither may modify it.
        """
        return any(peer.mappings.transferred(tensor) for peer in list(self._mesh.peers.values()))

    @property
    def outbox_bytes(self) -> int:
        """Total bytes queued for all peers that the kernel has not accepted yet."""
        return self._mesh.outbox_bytes

    def wait_outbox(self, below: int, timeout: float | None) -> bool:
        """Wait until fewer than `below` bytes are queued. Return False on timeout."""
        self._forbid_in_callback("wait_outbox")
        self.hand_over()
        if below < 1:
            raise ValueError(f"below must be at least 1, got {below}")
        with self._mesh.changed:
            return self._mesh.changed.wait_for(lambda: self._mesh.outbox_bytes < below, timeout)

    def disconnect(self, host: int) -> None:
        """Drop the connection to a peer, if any, and report it as lost. Call from a callback."""
        if self._mesh.is_live(host):
            self._mesh.lose(self._mesh.peers[host], graceful=False)

    @property
    def most_streams(self) -> int:
        """The largest number of connections to any one peer."""
        peers = list(self._mesh.peers.values())
        return max((len(sockets_of(peer.stream.sock)) for peer in peers), default=1)

    def is_connected(self, host: int) -> bool:
        """Return whether a peer is connected, as far as is known."""
        return self._mesh.is_live(host)

    def silent(self, seconds: float) -> set[int]:
        """Return the remote peers from which nothing has arrived for `seconds`."""
        trackers = {host: peer.stream.liveness for host, peer in list(self._mesh.peers.items())}
        now = time.monotonic()
        return {
            host
            for host, liveness in trackers.items()
            if liveness and liveness.silence(now) > seconds
        }

    def receiving(self) -> set[int]:
        """Return the peers from which a frame has been partially received."""
        return {host for host, peer in list(self._mesh.peers.items()) if peer.is_mid_frame}

    def call_soon(self, fn: Callable[[], None]) -> bool:
        """Queue `fn` to run in the transport thread. Return False if the thread has stopped.

        Calls run in order. `close` runs pending calls first; `abort` discards them.
        """
        return self._mesh.reactor.call_soon(fn)

    def serve(self, until: Callable[[], object]) -> bool:
        """Run the event loop in this thread until `until()` is true; return False if it stopped.

        This saves a thread switch when waiting for a frame. `until` is checked after every event,
        tick and `wake`. The transport thread resumes some tens of milliseconds later, or
        immediately on `hand_over`.
        """
        return self._mesh.reactor.serve(until)

    @property
    def spins(self) -> bool:
        """Whether `serve` may busy-wait for frames that are expected soon. Initially False."""
        return self._mesh.reactor.spins

    @spins.setter
    def spins(self, allowed: bool) -> None:
        self._mesh.reactor.spins = allowed

    def stand_by(self) -> None:
        """Announce a call to `serve`. Until then the transport thread polls only occasionally."""
        self._mesh.reactor.stand_by()

    def hand_over(self) -> None:
        """Return the event loop to the transport thread."""
        self._mesh.reactor.hand_over()

    def wake(self) -> None:
        """Make `serve` check its condition again."""
        self._mesh.reactor.waker.wake()

    def set_liveness_timeout(self, liveness_timeout: Callable[[int], float]) -> None:
        """Replace `patience` with a function of the peer's ID. Call it before any peer connects."""
        self._mesh.liveness_timeout_of = liveness_timeout

    def silence_before_loss(self, host: int) -> tuple[float, float]:
        """Return the seconds that a just-lost peer was silent and that this process was stalled."""
        return self._mesh.silences.get(host, 0.0), self._mesh.stall

    def hurry(self, silence: float) -> None:
        """Cap the liveness timeout for remote peers at `silence` seconds."""
        self._mesh.max_timeout = silence

    def close(self, timeout: float | None = 5.0) -> bool:
        """Close gracefully: flush queued frames, notify the peers, and wait for them to disconnect.

        Frames that peers have already queued are still delivered, so nothing is lost if all
        processes close at once.

        Returns:
            Whether this finished within `timeout` seconds. If not, the transport is aborted. With
                `timeout=None`, waits as long as the peers are alive.
        """
        self._forbid_in_callback("close")
        self.hand_over()
        self.call_soon(self._mesh.send_goodbye)
        with self._mesh.changed:
            self._mesh.changed.wait_for(
                lambda: self._mesh.ended or (self._mesh.leaving and not self._mesh.open), timeout
            )
            done = self._mesh.leaving and not self._mesh.open
        self.abort()
        return done

    def abort(self) -> None:
        """Close immediately and drop queued frames. Peers see this process as lost."""
        self._mesh.reactor.stop()

    def _forbid_in_callback(self, name: str) -> None:
        if self._mesh.reactor.is_current:
            raise RuntimeError(f"{name}() cannot be called from a callback: it would deadlock")


def _close_in_child(mesh: weakref.ref[Mesh]) -> None:
    if (live_mesh := mesh()) is not None:
        live_mesh.close_descriptors()
