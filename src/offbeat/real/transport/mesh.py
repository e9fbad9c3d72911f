"""The connections from one process to all its peers, served by one thread."""

import math
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Sequence

from torch import Tensor

from ...system.open_files import raise_file_limit
from .acceptor import Acceptor
from .egress import LinkScheduler
from .ingress import MAX_READ_WAIT
from .peer import Peer
from .reactor import Reactor
from .shm.buffers import Place, Pool
from .shm.contiguous import ContiguousMapper
from .stream import Stream
from .wire.framing import FrameError
from .wire.streams import Connection

MAX_READS_PER_EVENT = 32
"""Maximum number of receives from one peer before the others are served."""
MIN_STALL_SECONDS = 1.0
"""If this thread stalls for longer, the stall does not count toward the peers' silence."""


class Mesh:
    """The state and event handlers behind `Transport`.

    `adopt` turns an authenticated socket into a `Peer`. The reactor then calls `_serve` whenever
    that socket is ready. `lose` stops reading from a peer, and `_close_if_flushed` closes its
    socket once the send queue is empty. In this package, a "host" is the ID of a process.
    `peer.py` explains how shared-memory buffers are borrowed and released.

    Args:
        host: the ID of this process.
        on_frame, on_lost, on_joined, on_error, on_tick, tick, terse: see `Transport`.
        timeout: the liveness timeout for remote peers, in seconds.
        limit: the maximum frame size, in bytes.
    """

    def __init__(
        self,
        host: int,
        *,
        on_frame: Callable[[int, list[memoryview]], None],
        on_lost: Callable[[int, bool], None],
        on_joined: Callable[[int], None],
        on_error: Callable[[BaseException], None],
        on_tick: Callable[[], None],
        tick: float,
        timeout: float,
        limit: int,
        terse: Container[int],
    ) -> None:
        raise_file_limit()
        self._host = host
        self._on_frame, self._on_lost, self._on_joined = on_frame, on_lost, on_joined
        self._on_tick, self._tick_seconds = on_tick, tick
        self.liveness_timeout_of: Callable[[int], float] = lambda host: timeout
        """Returns the liveness timeout of the peer with this ID, in seconds."""
        self.silences: dict[int, float] = {}
        """The seconds of silence after which each peer was dropped, if that was the reason."""
        self._last_stall = (0.0, 0.0)
        """The duration and the end of this thread's last long stall."""
        self._max_frame_bytes, self._low_traffic_hosts = limit, terse
        self.pool = Pool()
        self._mapper = ContiguousMapper()
        # Large remote frames take turns on the link, separately in each direction.
        self._egress = LinkScheduler()
        self._ingress = LinkScheduler(MAX_READ_WAIT, low_fraction=0.8)
        self.peers: dict[int, Peer] = {}
        """The latest connection to each process."""
        self.open: set[Peer] = set()
        """The connections that are not closed yet, including those that are only flushing."""
        self.joined: Counter[int] = Counter()
        """The number of times that each process has connected."""
        self._connected: set[int] = set()
        """Processes that have connected and have not been reported as lost."""
        self.outbox_bytes = 0
        self.max_timeout = math.inf
        """Upper bound on the liveness timeout in seconds, however slow the link."""
        self.leaving = self.ended = False
        """Whether GOODBYE was queued for all peers, and whether the event loop has stopped."""
        self.changed = threading.Condition()
        """Guards the attributes above. Acquire it after a peer's lock, never before."""
        self._needs_release_frame: deque[Peer] = deque()
        """Peers that need a RELEASE frame, unless a DATA frame carries the releases first."""
        self._needs_reset: set[Peer] = set()
        """Peers with released mappings that have not been reset for reuse."""
        self._ticked_at = time.monotonic()
        self._acceptor: Acceptor | None = None
        self.reactor = Reactor(
            f"offbeat-transport-{host}",
            tick=tick,
            on_tick=self._run_tick,
            after_events=self._send_releases,
            on_idle=self._reset_released,
            on_error=on_error,
            on_end=self._close_all,
        )

    # Called from any thread

    def start(self, acceptor: Acceptor) -> None:
        """Start the event loop. The mesh takes ownership of the acceptor."""
        self._acceptor = acceptor
        self.reactor.start()

    def is_live(self, host: int) -> bool:
        """Return whether a process is connected, as far as is known."""
        peer = self.peers.get(host)
        return peer is not None and peer.stream.reading

    @property
    def stall(self) -> float:
        """The duration of this thread's current or just-ended stall, in seconds."""
        (duration, ended_at), now = self._last_stall, time.monotonic()
        just_ended = now - ended_at < MIN_STALL_SECONDS
        return max(now - self._ticked_at, duration if just_ended else 0.0)

    def concatenate(self, pieces: Sequence[Tensor], *, read_only: bool) -> Tensor | None:
        """Concatenate flat shared-memory tensors without copying, or return None if impossible."""
        places: list[Place] = []
        for piece in pieces:
            # The piece is either in this process's pool, or in a buffer borrowed from a peer.
            place = self.pool.place(piece)
            for peer in list(self.peers.values()):
                if place is not None:
                    break
                place = peer.mappings.place(piece)
            if place is None:
                return None
            places.append(place)
        return self._mapper.concatenate(pieces, places, read_only=read_only)

    def close_descriptors(self) -> None:
        """Close the inherited descriptors in a forked child, which has no transport thread.

        Otherwise a data loader worker would keep its killed parent's connections open, and the
        peers would not detect the failure.
        """
        self.ended = True
        # The old locks may be held by threads that do not exist in the child.
        self.changed = threading.Condition()
        self.reactor.close_descriptors()
        self._mapper = ContiguousMapper()
        if self._acceptor is not None:
            self._acceptor.close_descriptors()
        for peer in self.open:
            peer.stream.lock = threading.Lock()
            peer.stream.sendable = False
            peer.close_descriptors()

    # Called from the reactor's thread, although any thread may write to a peer

    def _serve(self, peer: Peer) -> None:
        """Write a peer's queued data, then read its frames."""
        stream = peer.stream
        if stream.outbox.nbytes:
            with stream.lock:
                stream.flush()
        if stream.reading:
            self._receive(peer)
        else:
            # The peer has sent GOODBYE, so only the send queue remains to be flushed.
            self._close_if_flushed(peer)

    def _serve_pending(self, peer: Peer) -> None:
        """Schedule another read if data is buffered where epoll cannot see it."""
        if peer.has_more:
            self.reactor.call_soon(lambda: self._serve(peer) if peer.stream.reading else None)

    def _run_tick(self, now: float) -> None:
        """Do the periodic work: check timeouts, retry stalled writes and recycle buffers."""
        stall = self._measure_stall(now)
        assert self._acceptor is not None
        self._acceptor.tick(now)
        self._egress.tick(now)
        self._ingress.tick(now)
        for peer in list(self.open):
            self._check_peer(peer, now, stall)
            if peer.stream.outbox.stalled:
                self._serve(peer)
            if peer.released:
                peer.release()
        if retired := self.pool.retired():
            for peer in self.open:
                peer.retire(retired)
        self._reset_released()
        self.reactor.call(self._on_tick)

    def _measure_stall(self, now: float) -> float:
        """Return how many seconds late this tick is, or 0 below `MIN_STALL_SECONDS`."""
        stall = now - self._ticked_at - self._tick_seconds
        self._ticked_at = now
        if stall < MIN_STALL_SECONDS:
            return 0.0
        self._last_stall = stall, now
        return stall

    def _check_peer(self, peer: Peer, now: float, stall: float) -> None:
        """Send any due heartbeat, and drop the connection if it is stuck or silent for too long."""
        liveness = peer.stream.liveness
        if not peer.stream.reading:  # Only its send queue remains to be flushed.
            if peer.stream.is_stuck(now, self.max_timeout):
                with peer.stream.lock:
                    peer.stream.drop()
                self._close_if_flushed(peer)
        elif liveness is not None:  # A remote peer.
            liveness.discount(stall)  # This process's stall is not the peer's silence.
            peer.tick(now)
            if liveness.silence(now) > min(liveness.timeout, self.max_timeout):
                self.silences[peer.host] = liveness.silence(now)
                self.lose(peer, graceful=False)

    def adopt(self, host: int, sock: Connection) -> None:
        """Register an authenticated connection, or close it if the peer is already connected."""
        if self.leaving or self.is_live(host):
            sock.close()
            return
        stream = Stream(
            sock,
            own=self._host,
            reactor=self.reactor,
            on_ready=lambda: self._serve(peer),
            timeout=self.liveness_timeout_of(host),
            scheduler=self._egress,
            on_queued=self._count_queued,
        )
        peer = Peer(
            host,
            stream,
            reactor=self.reactor,
            on_frames=self._drain_queue,
            pool=self.pool,
            limit=self._max_frame_bytes,
            is_low_traffic=host in self._low_traffic_hosts,
            ingress=self._ingress,
            on_release=self._on_release,
        )
        with self.changed:
            self.peers[host] = peer
            self.open.add(peer)
        self._connected.add(host)
        self.reactor.call(self._on_joined, host)
        with self.changed:
            self.joined[host] += 1
            self.changed.notify_all()
        self._serve_pending(peer)

    def _drain_queue(self, peer: Peer) -> None:
        """Deliver the frames in a peer's shared-memory queue."""
        try:
            for _ in range(MAX_READS_PER_EVENT):
                parts = peer.queues.take()
                if parts is None or self.reactor.stopping:
                    return
                self.reactor.call(self._on_frame, peer.host, parts)
        except (FrameError, MemoryError) as error:
            self._drop_for_violation(peer, error)

    def _receive(self, peer: Peer) -> None:
        """Deliver a peer's frames until none is left, or other peers need to be served."""
        try:
            for _ in range(MAX_READS_PER_EVENT):
                parts = peer.receive()
                if parts is not None:
                    self.reactor.call(self._on_frame, peer.host, parts)
                elif peer.has_left:
                    self.lose(peer, graceful=True)
                    return
                if self.reactor.stopping or peer.is_drained:
                    return
            self._serve_pending(peer)
        except BlockingIOError:
            return
        except (FrameError, MemoryError) as error:
            self._drop_for_violation(peer, error)
        except OSError, EOFError:
            self.lose(peer, graceful=False)

    def _drop_for_violation(self, peer: Peer, error: Exception) -> None:
        """Report a peer's protocol violation and drop its connection."""
        text = f"process {self._host} dropped the connection to process {peer.host}: {error}"
        self.reactor.report(ConnectionError(text))
        self.lose(peer, graceful=False)

    def _on_release(self, peer: Peer, urgent: bool) -> None:
        """Schedule the reset of a peer's released buffer and, if `urgent`, a RELEASE frame."""
        # Finalizers call this in any thread and with any lock held, so it must not block.
        self._needs_reset.add(peer)
        if urgent:
            self._needs_release_frame.append(peer)
            self.reactor.request_after_events()

    def _send_releases(self) -> None:
        """Notify peers of the buffers that this process has released."""
        while self._needs_release_frame:
            peer = self._needs_release_frame.popleft()
            if peer.released:
                peer.release()
            # Reset now, since copied pages of large or numerous buffers use much memory.
            peer.mappings.reset_released()

    def _reset_released(self) -> None:
        while self._needs_reset:
            self._needs_reset.pop().mappings.reset_released()

    def lose(self, peer: Peer, *, graceful: bool) -> None:
        """Stop receiving from a peer and report it as lost."""
        peer.stream.end(drop=not graceful)
        peer.stop_receiving()
        self.pool.retire_loans(peer.host)
        # After a graceful close, the peer still reads the frames already queued for it.
        self._close_if_flushed(peer)
        self._connected.discard(peer.host)
        # After this process has sent GOODBYE, a disconnect is the expected reply and not a loss.
        if graceful or not peer.stream.leaving:
            self.reactor.call(self._on_lost, peer.host, graceful)

    def _close_if_flushed(self, peer: Peer) -> None:
        """Close the connection of a peer that is no longer read, unless data is still queued."""
        with peer.stream.lock:
            if peer.stream.outbox:
                return
            peer.close()
        with self.changed:
            self.open.discard(peer)
            self.changed.notify_all()

    def send_goodbye(self) -> None:
        """Queue GOODBYE for every peer and stop accepting new frames and connections."""
        assert self._acceptor is not None
        self._acceptor.close()
        for peer in self.open:
            peer.stream.send_goodbye()
        self._egress.disable()
        self._ingress.disable()
        with self.changed:
            self.leaving = True
            self.changed.notify_all()

    def _count_queued(self, change: int) -> None:
        with self.changed:
            self.outbox_bytes += change
            if change < 0:
                self.changed.notify_all()

    def _abort_peer(self, peer: Peer) -> None:
        with peer.stream.lock, peer.stream.sock:
            peer.stream.sendable = False
            peer.stream.drop()
            peer.close()

    def _close_all(self) -> None:
        """Close everything when the reactor stops. If it failed, report all peers as lost."""
        assert self._acceptor is not None
        # Use `call`, because the operation that failed may raise again.
        self.reactor.call(self._acceptor.close)
        for peer in self.open:
            self.reactor.call(self._abort_peer, peer)
        if self.reactor.failed and not self.leaving:
            for host in self._connected:
                self.reactor.call(self._on_lost, host, False)
        with self.changed:
            self.ended = True
            self.changed.notify_all()
        self._mapper.close()
        self.pool.close()
