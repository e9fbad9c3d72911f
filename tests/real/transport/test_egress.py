"""Large frames between machines are sent and read one at a time on a saturated link."""

from __future__ import annotations

import socket
import statistics
import struct
import time
from collections.abc import Callable, Iterator, Sequence

import pytest

from offbeat.real.transport import egress
from offbeat.real.transport.egress import (
    MAX_WAIT,
    MIN_BUFFERED_BYTES,
    MIN_SCHEDULED_BYTES,
    LinkScheduler,
)
from offbeat.real.transport.ingress import Ingress
from offbeat.real.transport.wire.framing import Kind, header
from tests.support.hosts import (
    PATIENCE,
    Clock,
    Host,
    addresses,
    held,
    join_all,
    member,
    wait_until,
)
from tests.support.namespaces import Network, left_over, skip_reason

FRAME = bytes(2_000_000)
"""A frame that takes 0.16 s at 100 Mbit/s."""


class Connection:
    """A simulated connection that sends frames repeatedly, over the host's link and then its own.

    The kernel buffers the start of a frame immediately, and the rest as the buffer drains.

    Args:
        rate: the bandwidth of the connection's own link, in bytes per second.
        frame: the frame size, in bytes.
        every: the minimum interval between frames, in seconds.
    """

    def __init__(self, rate: float, frame: float = 1e6, every: float = 0.0) -> None:
        self.rate, self.frame, self.every = rate, frame, every
        self.written = 0
        self.left = self.on_its_way = self.due = self.asked = 0.0
        self.writes = False
        self.took: list[float] = []
        """Each frame's seconds from the request to send until its arrival."""

    @property
    def arrived(self) -> int:
        return self.written - int(self.on_its_way)

    def write(self) -> None:
        taken = min(self.left, MIN_BUFFERED_BYTES - self.on_its_way)
        self.left -= taken
        self.on_its_way += taken
        self.written += int(taken)

    def resume(self) -> None:
        self.writes = True


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(egress, "time", clock)
    return clock


def send(
    clock: Clock, shared: LinkScheduler, among: Sequence[Connection], line: float, seconds: float
):
    """Simulate the connections for `seconds` over a shared link of `line` bytes per second."""
    for connection in among:
        connection.took.clear()
    end = clock.now + seconds
    while clock.now < end:
        for connection in among:
            if not (connection.left or connection.on_its_way) and clock.now >= connection.due:
                connection.left, connection.asked = connection.frame, clock.now
                connection.writes = shared.acquire(connection)
        for connection in [c for c in among if c.writes]:
            connection.write()
            if not connection.left:
                connection.writes = False
                shared.release(connection)
        sending = sorted((c for c in among if c.on_its_way), key=lambda c: c.rate)
        clock.now += 0.001
        room = line
        for k, connection in enumerate(sending):
            share = min(connection.rate, room / (len(sending) - k))
            room -= share
            connection.on_its_way = max(0.0, connection.on_its_way - 0.001 * share)
            if not (connection.left or connection.on_its_way):
                connection.took.append(clock.now - connection.asked)
                connection.due = connection.asked + connection.every
        shared.tick(clock.now)


def test_two_frames_on_a_saturated_link_are_sent_one_after_the_other(clock: Clock):
    shared, both = LinkScheduler(), [Connection(12e6, every=1.0) for _ in range(2)]
    send(clock, shared, both, line=12e6, seconds=4)
    send(clock, shared, both, line=12e6, seconds=20)
    first, second = (statistics.median(connection.took) for connection in both)
    assert first < 0.6 * second  # The end of the first frame overlaps the start of the second.
    assert second == pytest.approx(2 / 12, rel=0.05)


def test_bytes_buffered_by_the_kernel_do_not_count_as_throughput(clock: Clock):
    """The kernel buffers half of a small frame, so concurrent writers would always seem faster."""
    shared, both = LinkScheduler(), [Connection(12e6, frame=0.3e6, every=0.1) for _ in range(2)]
    send(clock, shared, both, line=12e6, seconds=4)
    send(clock, shared, both, line=12e6, seconds=20)
    first, second = (statistics.median(connection.took) for connection in both)
    assert first < 0.8 * second


def test_continuous_senders_share_the_link_fairly_and_fully(clock: Clock):
    shared, several = LinkScheduler(), [Connection(12e6) for _ in range(3)]
    send(clock, shared, several, line=12e6, seconds=20)
    assert len({len(connection.took) for connection in several}) <= 2
    assert sum(connection.written for connection in several) > 0.98 * 12e6 * 20


def test_slow_links_are_written_to_concurrently(clock: Clock):
    """This models a server with a fast link and workers with slow links."""
    shared, workers = LinkScheduler(), [Connection(2e6) for _ in range(8)]
    send(clock, shared, workers, line=100e6, seconds=20)
    assert sum(connection.written for connection in workers) > 0.97 * 8 * 2e6 * 20


def test_slow_link_does_not_delay_a_fast_one(clock: Clock):
    shared = LinkScheduler()
    slow, fast = Connection(1e6, frame=100e6), Connection(100e6, frame=0.2e6, every=0.05)
    send(clock, shared, [slow, fast], line=100e6, seconds=30)
    assert max(fast.took) < 0.01


def test_stuck_connection_does_not_delay_the_others(clock: Clock):
    shared, several = LinkScheduler(), [Connection(12e6) for _ in range(3)]
    send(clock, shared, several, line=12e6, seconds=10)
    several[0].rate = 0.0
    send(clock, shared, several, line=12e6, seconds=20)
    assert not several[0].took
    assert max(several[1].took + several[2].took) < 0.3  # Sharing the link takes 0.17 s.


def test_wait_for_a_turn_to_write_is_bounded(clock: Clock):
    shared, several = LinkScheduler(), [Connection(12e6, frame=1e6) for _ in range(2)]
    send(clock, shared, several, line=12e6, seconds=10)
    several[0].frame = 1e9
    send(clock, shared, several, line=12e6, seconds=30)
    assert max(several[1].took) < MAX_WAIT + 1


def test_disabling_the_scheduler_admits_all_writers(clock: Clock):
    shared, both = LinkScheduler(), [Connection(12e6) for _ in range(2)]
    send(clock, shared, both, line=12e6, seconds=10)
    assert sum(connection.writes for connection in both) == 1
    shared.disable()
    assert all(connection.writes for connection in both)


@pytest.mark.parametrize("leaving", ["sender", "receiver"])
def test_frame_waiting_for_its_turn_arrives_when_either_end_closes(
    hosts, monkeypatch: pytest.MonkeyPatch, leaving: str
):
    monkeypatch.setattr(LinkScheduler, "_is_saturated", lambda scheduler, now: True)
    monkeypatch.setattr(egress, "MAX_WAIT", PATIENCE)
    short = bytes(MIN_SCHEDULED_BYTES)  # Small enough for a single write.
    a, busy, other = hosts(3, tcp=True)
    gate = held(busy)
    a.transport.send(1, bytes(20_000_000))
    a.transport.send(2, short)
    leaver, ended = (a if leaving == "sender" else other).transport, list[bool]()

    def resume() -> None:
        if leaving == "sender":
            other.wait(
                lambda: other.frames(0) == [short]
            )  # The large frame is still being written.
        else:
            a.wait(lambda: (2, True) in a.lost())
        gate.set()

    join_all([lambda: ended.append(leaver.close(PATIENCE)), resume])
    assert ended == [True]
    assert other.frames(0) == [short]
    assert a.transport.close(PATIENCE)


def test_writer_admitted_before_it_starts_waiting_still_resumes(
    hosts, monkeypatch: pytest.MonkeyPatch
):
    """Its thread is preempted after `acquire` returns False, before it records that it waits."""
    acquire = LinkScheduler.acquire

    def preempted(shared: LinkScheduler, writer: egress.Writer) -> bool:
        mine = acquire(shared, writer)
        if not mine:
            wait_until(lambda: writer in shared._writing)
            time.sleep(0.05)
        return mine

    monkeypatch.setattr(LinkScheduler, "acquire", preempted)
    monkeypatch.setattr(LinkScheduler, "_is_saturated", lambda scheduler, now: True)
    # A tick would hide the fault with a heartbeat, or block on the lock that `preempted` holds.
    a, *others = hosts(3, tcp=True, tick=3600.0)
    for host in (1, 2):
        a.transport.send(host, bytes(6_000_000))
    for other in others:
        other.wait(lambda other=other: len(other.frames(0)) == 1)


@pytest.fixture
def apart() -> Iterator[list[Host]]:
    """Transports on three machines."""
    if (reason := skip_reason()) is not None:
        pytest.skip(reason)
    made: list[Host] = []
    with Network(hosts=3, rate="100mbit") as network:
        try:
            for number, machine in enumerate(network.hosts):
                with machine.entered():
                    made.append(Host(number, f"tcp:{machine.address}:0"))
            where = addresses(made)

            def connect(host: Host) -> None:
                with network.hosts[host.transport.host].entered():
                    host.transport.connect(where, PATIENCE)

            join_all([lambda host=host: connect(host) for host in made])
            yield made
        finally:
            for host in made:
                host.transport.abort()
    assert left_over() == []


def first_comes_early(share: Callable[[int], float]) -> int:
    """Send pairs of frames until the first frame arrives early in three of five rounds.

    That never happens if the frames share the link. If they take turns, it can still fail for a
    while when other programs keep this machine's cores busy.

    Args:
        share: sends one pair, and returns the first frame's time divided by the second's.

    Returns:
        The number of rounds.
    """
    shares: list[float] = []
    while sum(share < 0.75 for share in shares[-5:]) < 3:
        assert len(shares) < 60, shares
        shares.append(share(len(shares) + 1))
    return len(shares)


def test_two_outgoing_frames_on_a_real_link_finish_one_after_the_other(apart: list[Host]):
    a, *others = apart

    def share(count: int) -> float:
        began, arrived = time.monotonic(), [0.0, 0.0]

        def await_frame(index: int) -> None:
            others[index].wait(lambda: len(others[index].events) == count)
            arrived[index] = time.monotonic()

        for host in (1, 2):
            a.transport.send(host, FRAME)
        join_all([lambda index=index: await_frame(index) for index in range(2)])
        first, second = sorted(at - began for at in arrived)
        return first / second

    rounds = first_comes_early(share)
    assert [host.frames(0) for host in others] == [[FRAME] * rounds] * 2


@pytest.mark.slow
def test_two_incoming_frames_on_a_real_link_finish_one_after_the_other(apart: list[Host]):
    """Both take 0.32 s. The first takes two thirds of that, as the second may fill its buffer."""
    target, *senders = apart

    def share(count: int) -> float:
        began = time.monotonic()
        for sender in senders:
            sender.transport.send(0, FRAME)
            time.sleep(0.02)
        target.wait(lambda: len(target.events) >= 2 * count - 1)
        first = time.monotonic() - began
        target.wait(lambda: len(target.events) == 2 * count)
        return first / (time.monotonic() - began)

    rounds = first_comes_early(share)
    assert [target.frames(host) for host in (1, 2)] == [[FRAME] * rounds] * 2


@pytest.fixture
def full(hosts, monkeypatch: pytest.MonkeyPatch) -> list[Host]:
    """Three hosts that always consider their links saturated."""
    monkeypatch.setattr(LinkScheduler, "_is_saturated", lambda scheduler, now: True)
    return hosts(3, tcp=True)


def test_all_to_all_sends_on_saturated_links_do_not_deadlock(full: list[Host]):
    frames = [bytes([number]) * 3_000_000 for number in range(10)]
    for frame in frames:
        for host in full:
            for other in full:
                if other is not host:
                    host.transport.send(other.transport.host, frame)
    for host in full:
        host.wait(lambda host=host: len(host.events) == 20)
        others = [other.transport.host for other in full if other is not host]
        assert [host.frames(other) for other in others] == [frames] * 2


def test_loss_of_a_peer_is_detected_while_reading_from_it_is_paused(
    full: list[Host], monkeypatch: pytest.MonkeyPatch
):
    """Unread data precedes the end of the connection."""
    monkeypatch.setattr(egress, "MAX_WAIT", 10 * PATIENCE)
    target, _, other = full
    mesh = target.transport._mesh
    with member(target) as slow:
        # This peer gets the turn, and stalls mid-frame.
        slow.sendall(header(Kind.DATA, 7, 2 * len(FRAME)) + FRAME)
        wait_until(lambda: bool(mesh._ingress._writing))
        other.transport.send(0, bytes(40_000_000))
        wait_until(lambda: mesh.peers[2].stream.paused)
        other.transport.abort()
        monkeypatch.setattr(egress, "MAX_WAIT", 0.5)
        target.wait(lambda: target.events == [("lost", 2, False)])


def test_frames_of_a_closing_peer_arrive_while_another_peer_has_the_turn(
    full: list[Host], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(egress, "MAX_WAIT", 10 * PATIENCE)
    target, _, other = full
    with member(target) as slow:
        slow.sendall(header(Kind.DATA, 7, len(FRAME)) + FRAME[: 2 * MIN_SCHEDULED_BYTES])
        wait_until(lambda: bool(target.transport._mesh._ingress._writing))
        for _ in range(8):
            other.transport.send(0, FRAME)
        assert other.transport.close(PATIENCE)
        target.wait(lambda: target.events == [("frame", 2, FRAME)] * 8 + [("lost", 2, True)])


def test_reset_is_detected_immediately_while_both_directions_wait_for_a_turn(
    full: list[Host], monkeypatch: pytest.MonkeyPatch
):
    """Otherwise epoll would report the hangup repeatedly, until the socket is read."""
    monkeypatch.setattr(egress, "MAX_WAIT", 10 * PATIENCE)
    target = full[0]
    mesh = target.transport._mesh
    monkeypatch.setattr(mesh._ingress, "_max_wait", 10 * PATIENCE)
    with (
        member(target) as slow,
        member(target, 8) as gone,
    ):
        wait_until(lambda: {7, 8} <= mesh.peers.keys())
        slow.sendall(header(Kind.DATA, 7, len(FRAME)) + FRAME[: 2 * MIN_SCHEDULED_BYTES])
        wait_until(lambda: bool(mesh._ingress._writing))
        target.transport.send(7, bytes(40_000_000))
        gone.sendall(header(Kind.DATA, 8, len(FRAME)) + FRAME[: 2 * MIN_SCHEDULED_BYTES])
        wait_until(lambda: mesh.peers[8].stream.paused)
        target.transport.send(8, FRAME)
        # Closing with a linger time of zero resets the connection.
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("@ii", 1, 0))
        gone.close()
        target.wait(lambda: target.events == [("lost", 8, False)])


def test_advertised_tcp_window_grows_with_the_receive_buffer():
    """The window limits the bytes in flight per round trip, which matters on a long link."""
    ours, theirs = tcp_pair()
    with ours, theirs:
        arrivals = Ingress(ours, LinkScheduler(), lambda: None)
        arrivals._set_buffer(1.5 * MIN_BUFFERED_BYTES)  # Every system allows this size.
        assert (
            ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP) >= 1.5 * MIN_BUFFERED_BYTES
        )


def test_explicit_receive_buffer_size_is_kept():
    ours, theirs = tcp_pair()
    with ours, theirs:
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIN_BUFFERED_BYTES // 4)
        Ingress(ours, LinkScheduler(), lambda: None)
        assert ours.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == MIN_BUFFERED_BYTES // 2


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        theirs = socket.create_connection(server.getsockname())
        return server.accept()[0], theirs
