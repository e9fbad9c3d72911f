"""The transport over real sockets: order, integrity, lost peers, authentication and cleanup."""

import contextlib
import ctypes
import errno
import os
import random
import re
import signal
import socket
import threading
from pathlib import Path

import pytest
import torch

from offbeat.real.transport import acceptor, peer
from offbeat.real.transport.shm.payload import compose
from offbeat.real.transport.transport import Transport
from offbeat.real.transport.wire import handshake, liveness
from offbeat.real.transport.wire.addresses import local_address
from offbeat.real.transport.wire.framing import HEADER, MAGIC, VERSION, Kind, header
from offbeat.real.transport.wire.handshake import dial
from offbeat.real.transport.wire.send_queue import Outbox
from offbeat.system import open_files
from offbeat.system.forks import start_fork_server
from tests.support.hosts import (
    PATIENCE,
    SECRET,
    STRIPED,
    Host,
    addresses,
    connect_all,
    held,
    join_all,
    member,
    raw_socket,
    wait_until,
)


def random_frames(seed: int, sizes: list[int]) -> list[bytes]:
    generator = random.Random(seed)
    return [generator.randbytes(size) for size in sizes]


@pytest.mark.parametrize("tcp", [False, True, STRIPED])
def test_frames_of_all_sizes_sent_both_ways_arrive_in_order_and_intact(hosts, tcp: bool) -> None:
    generator = random.Random(1)
    sizes = [0, 1, HEADER.size, 20_000_000, 0, 65_536, 3_000_001]
    sizes += [int(10 ** generator.uniform(0, 5)) for _ in range(200)]
    sent = [random_frames(seed, generator.sample(sizes, len(sizes))) for seed in (2, 3)]
    pair = hosts(2, tcp=tcp)

    def send_all(i: int) -> None:
        for k, frame in enumerate(sent[i]):
            view, cut = memoryview(frame), k % 5 * len(frame) // 4
            assert pair[i].transport.send(1 - i, view[:cut], view[cut:])

    join_all([lambda i=i: send_all(i) for i in (0, 1)])
    for i in (0, 1):
        pair[i].wait(lambda i=i: len(pair[i].events) >= len(sizes))
        assert pair[i].frames(1 - i) == sent[1 - i]
        assert pair[i].transport.wait_outbox(1, PATIENCE)
        assert pair[i].transport.outbox_bytes == 0
        assert pair[i].errors == []


def test_four_hosts_exchange_frames_over_a_full_mesh(hosts) -> None:
    mesh = hosts(4)
    for a in range(4):
        for b in set(range(4)) - {a}:
            for k in range(20):
                assert mesh[a].transport.send(b, bytes([a, b, k]))
    for b in range(4):
        mesh[b].wait(lambda b=b: len(mesh[b].events) == 60)
        for a in set(range(4)) - {b}:
            assert mesh[b].frames(a) == [bytes([a, b, k]) for k in range(20)]


@pytest.mark.parametrize("tcp", [False, True, STRIPED])
def test_frames_arrive_intact_after_partial_writes(hosts, tcp: bool) -> None:
    a, b = hosts(2, tcp=tcp, socket_buffer_bytes=4096)
    # More parts than fit in one write, with sizes that do not line up with the socket buffer.
    parts = random_frames(4, [1 + k % 3000 for k in range(0, 30_000, 97)])
    assert sum(map(len, parts)) > 100 * 4096
    for _ in range(3):
        assert a.transport.send(1, *parts)
    b.wait(lambda: len(b.events) == 3)
    assert b.frames(0) == [b"".join(parts)] * 3


def test_send_never_blocks_and_outbox_bytes_counts_queued_data(hosts) -> None:
    a, b = hosts(2)
    gate = held(b)
    size = 10_000_000
    for _ in range(3):
        assert a.transport.send(1, bytes(size))
    assert 2 * size < a.transport.outbox_bytes <= 3 * (size + HEADER.size + 64)
    assert not a.transport.wait_outbox(2 * size, 0.01)
    gate.set()
    assert a.transport.wait_outbox(1, PATIENCE)
    b.wait(lambda: len(b.events) == 3)


@pytest.mark.parametrize("tcp", [False, True, STRIPED])
def test_all_frames_from_one_read_are_delivered(hosts, tcp: bool) -> None:
    """No further event announces the frames that were read along with the first."""
    a, b = hosts(2, tcp=tcp)
    busy = held(b)
    sent = [b"%d" % number for number in range(150)]
    for content in sent:
        a.transport.send(1, content)
    busy.set()
    b.wait(lambda: len(b.frames(0)) == len(sent))
    assert b.frames(0) == sent


def test_send_accepts_memoryviews_of_any_item_size_and_shape(hosts) -> None:
    a, b = hosts(2, socket_buffer_bytes=4096)
    matrix = memoryview(random.Random(5).randbytes(800_000)).cast("d", (100, 1000))
    assert a.transport.send(1, matrix, memoryview((ctypes.c_double * 0)()))
    b.wait(lambda: bool(b.events))
    assert b.frames(0) == [matrix.tobytes()]


def test_frames_sent_by_two_threads_stay_intact_and_in_order(hosts) -> None:
    a, b = hosts(2, socket_buffer_bytes=8192)
    count = 300

    def send_all(letter: bytes) -> None:
        generator = random.Random(letter[0])
        for k in range(count):
            body = letter * generator.randrange(20_000)
            assert a.transport.send(1, k.to_bytes(4), body, letter)

    join_all([lambda: send_all(b"x"), lambda: send_all(b"y")])
    b.wait(lambda: len(b.events) == 2 * count)
    for letter in (b"x", b"y"):
        mine = [f for f in b.frames(0) if f.endswith(letter)]
        assert [int.from_bytes(f[:4]) for f in mine] == list(range(count))
        assert all(set(f[4:]) == set(letter) for f in mine)


def _peer_with_child(listen: str, other: str, count: int) -> None:
    """Fork as a data loader does, send frames, and wait to be killed. Runs in a child process."""
    started = threading.Event()
    transport = Transport(0, listen, SECRET, lambda *_: started.set(), lambda *_: None)
    transport.connect({1: other}, PATIENCE)
    child = os.fork()
    if child == 0:
        signal.alarm(round(4 * PATIENCE))
        signal.pause()
    transport.send(1, child.to_bytes(4))
    started.wait(PATIENCE)
    for k in range(count):
        transport.send(1, k.to_bytes(4), bytes(100_000))
    transport.wait_outbox(1, PATIENCE)
    transport.send(1, b"last")
    signal.pause()


@pytest.mark.linux
def test_killed_peer_is_reported_lost_after_its_last_frame(hosts, tmp_path: Path) -> None:
    survivor = hosts(2, connect=False)[1]
    listen = f"unix:{tmp_path}/killed.sock"
    context = start_fork_server()
    process = context.Process(
        target=_peer_with_child, args=(listen, survivor.transport.address, 50)
    )
    process.start()
    grandchild = None
    try:
        survivor.wait(lambda: bool(survivor.events))
        grandchild = int.from_bytes(survivor.frames(0)[0])
        survivor.transport.send(0, b"go")
        survivor.wait(lambda: survivor.frames(0)[-1:] == [b"last"])
        assert process.pid is not None
        os.kill(process.pid, signal.SIGKILL)
        survivor.wait(lambda: bool(survivor.lost()))
        # The forked child is still alive, and must not have kept the connection open.
        os.kill(grandchild, 0)
        assert survivor.events[-1] == ("lost", 0, False)
        assert [f[:4] for f in survivor.frames(0)[1:-1]] == [k.to_bytes(4) for k in range(50)]
        assert survivor.transport.send(0, b"too late") is False
        assert survivor.errors == []
    finally:
        if grandchild is not None:
            os.kill(grandchild, signal.SIGKILL)
        process.kill()
        process.join(PATIENCE)
        process.close()


@pytest.mark.linux
def test_frames_sent_before_an_abort_are_delivered_before_the_loss(hosts) -> None:
    a, b = hosts(2)
    gate = held(b)
    for k in range(20):
        a.transport.send(1, bytes([k]))
    assert a.transport.outbox_bytes == 0
    a.transport.abort()
    # The broken connection is noticed by sending before the frames are read.
    assert b.transport.send(0, b"to nobody") is False
    gate.set()
    b.wait(lambda: bool(b.lost()))
    assert b.events == [*(("frame", 0, bytes([k])) for k in range(20)), ("lost", 0, False)]
    assert a.lost() == []


@pytest.mark.parametrize("tcp", [False, True, STRIPED])
def test_graceful_close_delivers_everything_first(hosts, tcp: bool) -> None:
    a, b = hosts(2, tcp=tcp)
    sent = random_frames(6, [15_000_000, 10, 0, 3_000_000])
    gate = held(a, b)
    for frame in sent:
        a.transport.send(1, frame)
        b.transport.send(0, frame)
    assert a.transport.outbox_bytes > 0
    assert b.transport.outbox_bytes > 0
    gate.set()
    assert a.transport.close(PATIENCE)
    b.wait(lambda: bool(b.lost()))
    assert b.frames(0) == sent
    assert b.events[-1] == ("lost", 0, True)
    # Frames in flight to the closing host arrived, and its peer was notified once.
    assert a.frames(1) == sent
    assert b.transport.close(PATIENCE)
    assert b.lost() == [(0, True)]


def test_no_frames_are_lost_when_all_hosts_close_at_once(hosts) -> None:
    mesh = hosts(3)
    frame = random.Random(7).randbytes(2_000_000)
    gate = held(*mesh)
    for host in mesh:
        for other in {0, 1, 2} - {host.transport.host}:
            assert host.transport.send(other, frame)
        assert host.transport.outbox_bytes > 0
    gate.set()

    def leave(host: Host) -> None:
        assert host.transport.close(PATIENCE)

    join_all([lambda h=h: leave(h) for h in mesh])
    for host in mesh:
        for other in {0, 1, 2} - {host.transport.host}:
            assert host.frames(other) == [frame]
        assert host.errors == []
        assert all(graceful for _, graceful in host.lost())


def test_close_gives_up_on_a_peer_that_does_not_read(hosts) -> None:
    a, b = hosts(2)
    gate = held(b)
    a.transport.send(1, bytes(10_000_000))
    assert a.transport.close(0.1) is False
    gate.set()
    b.wait(lambda: bool(b.lost()))
    assert b.events == [("lost", 0, False)]


@pytest.mark.linux
@pytest.mark.parametrize("end", ["close", "abort"])
def test_close_and_abort_leak_no_threads_files_or_descriptors(
    hosts, tmp_path: Path, end: str
) -> None:
    threads, files = set(threading.enumerate()), len(os.listdir("/proc/self/fd"))
    mesh = hosts(3)
    assert len(set(threading.enumerate()) - threads) == 3
    assert len(list(tmp_path.iterdir())) == 3
    for host in mesh:
        getattr(host.transport, end)()
    assert set(threading.enumerate()) == threads
    assert list(tmp_path.iterdir()) == []
    assert len(os.listdir("/proc/self/fd")) == files
    assert mesh[0].transport.send(1, b"after the end") is False
    assert mesh[0].transport.call_soon(print) is False
    for host in mesh:  # Closing again is harmless.
        host.transport.close()
        host.transport.abort()


def test_with_block_closes_on_success_and_aborts_on_an_exception(hosts) -> None:
    for fails in (False, True):
        a, b = hosts(2)
        with contextlib.suppress(ZeroDivisionError), a.transport:
            assert fails or a.transport.send(1, b"x")
            if fails:
                raise ZeroDivisionError
        b.wait(lambda b=b: bool(b.lost()))
        assert b.lost() == [(0, not fails)]
        b.transport.close()


def assert_dropped(sock: socket.socket) -> None:
    """Assert that the other end closes the connection after sending only its challenge."""
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while chunk := sock.recv(4096):
            received += chunk
    assert len(received) <= HEADER.size + handshake.NONCE_BYTES


def assert_works(mesh: list[Host]) -> None:
    for source in mesh:
        lost = source.lost()
        for target in mesh:
            if source is not target:
                before = len(target.frames(source.transport.host))
                assert source.transport.send(target.transport.host, b"still here")
                target.wait(
                    lambda s=source, t=target, n=before: len(t.frames(s.transport.host)) == n + 1
                )
        assert source.errors == []
        assert source.lost() == lost


def test_dialer_with_the_wrong_secret_is_refused(hosts, caplog: pytest.LogCaptureFixture) -> None:
    mesh = hosts(2)
    address = mesh[1].transport.address
    stranger = Host(0, local_address(0), secret=b"a guess")
    try:
        with pytest.raises(
            ConnectionError, match=f"process 0 cannot .* process 1 at {address}: handshake refused"
        ):
            stranger.transport.connect({1: address}, PATIENCE)
        assert re.search(r"offbeat refused a connection( from [\d.]+)?: wrong secret", caplog.text)
        # An acceptor also drops a dialer whose proof is invalid.
        with raw_socket(stranger) as sock:
            sock.sendall(header(Kind.ANSWER, 0, 64) + bytes(64))
            assert_dropped(sock)
    finally:
        stranger.transport.abort()
    assert_works(mesh)


def test_acceptor_without_the_secret_is_rejected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"tcp:127.0.0.1:{listener.getsockname()[1]}"

        def impostor() -> None:
            sock, _ = listener.accept()
            with sock:
                sock.sendall(header(Kind.CHALLENGE, 1, 32) + bytes(32))
                answer = sock.recv(4096)
                sock.sendall(header(Kind.WELCOME, 1, 32) + answer[-32:])  # reflected
                sock.recv(1)

        def dialer() -> None:
            with pytest.raises(
                ConnectionError, match=r"process 0 .* process 1 .* the wrong secret"
            ):
                dial(address, host=0, to=1, secret=SECRET, timeout=PATIENCE)

        join_all([impostor, dialer])


def frame_bytes(**change: int | bytes) -> bytes:
    content = b"".join(compose([memoryview(b"abc")]))
    fields = {"magic": MAGIC, "version": VERSION, "kind": Kind.DATA, "source": 0}
    return HEADER.pack(*(fields | {"length": len(content)} | change).values()) + content


GARBAGE = {
    "noise": (random.Random(8).randbytes(500), "expected a frame"),
    "magic": (frame_bytes(magic=b"HTTP"), "expected a frame"),
    "version": (frame_bytes(version=9), "version 9"),
    "kind": (frame_bytes(kind=77), "unknown frame type 77"),
    "length": (frame_bytes(length=1 << 60), "exceeds the limit of"),
    "source": (frame_bytes(source=5), "claims to be from process 5"),
    "order": (frame_bytes(kind=Kind.ANSWER), "ANSWER"),
}


@pytest.mark.parametrize("name", GARBAGE)
def test_garbage_from_an_unauthenticated_client_is_refused(hosts, name: str) -> None:
    mesh = hosts(2)
    with raw_socket(mesh[0]) as sock:
        sock.sendall(GARBAGE[name][0])
        assert_dropped(sock)
    assert_works(mesh)


@pytest.mark.parametrize("name", GARBAGE)
def test_garbage_from_a_peer_disconnects_it_with_an_error(hosts, name: str) -> None:
    garbage, reason = GARBAGE[name]
    (host,) = (h for h in hosts(2, connect=False) if h.transport.host == 1)
    sock = dial(host.transport.address, host=0, to=1, secret=SECRET, timeout=PATIENCE)
    with sock:
        sock.sendall(frame_bytes() + garbage)
        host.wait(lambda: bool(host.lost()))
    assert host.events == [("frame", 0, b"abc"), ("lost", 0, False)]
    (error,) = host.errors
    assert isinstance(error, ConnectionError)
    assert "process 1 dropped the connection to process 0" in str(error)
    assert reason in str(error)


def test_silent_client_blocks_no_peers_and_times_out(hosts, clock) -> None:
    mesh = hosts(2, connect=False)
    with raw_socket(mesh[1]) as sock:
        connect_all(mesh)
        assert_works(mesh)
        clock.advance(acceptor.HANDSHAKE_SECONDS + 1, mesh[1])
        assert_dropped(sock)


def test_duplicate_process_id_is_refused(hosts) -> None:
    a, b = hosts(2)
    with pytest.raises(ConnectionError, match="process 0 is already connected"):
        dial(b.transport.address, host=0, to=1, secret=SECRET, timeout=PATIENCE)
    assert_works([a, b])


def test_retrying_connect_does_not_redial_peers_that_were_reached(hosts, port: int) -> None:
    a, b = hosts(2, connect=False)
    gate = held(a)  # Delays registering the first connection until the second dial has failed.
    nobody = f"tcp:127.0.0.1:{port}"
    with pytest.raises(ConnectionError, match="cannot connect to process 2"):
        a.transport.connect({1: b.transport.address, 2: nobody}, PATIENCE)
    threading.Timer(0.1, gate.set).start()
    a.transport.connect(addresses([a, b]), PATIENCE)
    assert a.joined == [1]
    assert_works([a, b])


def test_connect_notices_a_peer_that_dials_in_concurrently(hosts, monkeypatch) -> None:
    a, b = hosts(2, connect=False)
    is_live = b.transport._mesh.is_live
    dialling = threading.Thread(target=a.transport.connect, args=(addresses([a, b]), PATIENCE))

    def look(host: int) -> bool:
        seen = is_live(host)
        if not dialling.ident and threading.current_thread() is threading.main_thread():
            dialling.start()
            b.wait(lambda: b.joined == [0])
            dialling.join(PATIENCE)
        return seen

    monkeypatch.setattr(b.transport._mesh, "is_live", look)
    b.transport.connect(addresses([a, b]), PATIENCE)
    assert_works([a, b])


@pytest.mark.linux
def test_connect_error_names_the_unreachable_host(hosts, tmp_path: Path) -> None:
    one = hosts(2, connect=False)[1].transport
    with pytest.raises(ConnectionError, match=f"process 1 .* process 2 at unix:{tmp_path}/nobody"):
        one.connect({2: f"unix:{tmp_path}/nobody"}, PATIENCE)
    with pytest.raises(ConnectionError, match="process 0 at unix:/there did not connect"):
        one.connect({0: "unix:/there"}, 0.05)
    with socket.socket(socket.AF_UNIX) as mute:
        mute.bind(f"{tmp_path}/mute")
        mute.listen()
        with pytest.raises(
            ConnectionError, match=r"/mute: no response within 0\.\d+ s .is another"
        ):
            one.connect({2: f"unix:{tmp_path}/mute"}, 0.5)
    with pytest.raises(ConnectionError, match="belongs to process 0"):
        one.connect({3: f"unix:{tmp_path}/0.sock"}, PATIENCE)


@pytest.mark.linux
def test_host_can_listen_at_several_addresses(hosts, tmp_path: Path) -> None:
    listen = [f"unix:{tmp_path}/both", "tcp:127.0.0.1:0", "tcp:[::1]:0"]
    both = Host(3, listen[: 3 if has_ipv6() else 2])
    try:
        assert both.transport.address == both.transport.addresses[0] == listen[0]
        for host, address in zip(hosts(3, connect=False), both.transport.addresses, strict=False):
            host.transport.connect({3: address}, PATIENCE)
            assert host.transport.send(3, address.encode())
            both.wait(lambda h=host: len(both.frames(h.transport.host)) == 1)
            assert both.frames(host.transport.host) == [address.encode()]
    finally:
        both.transport.abort()
    assert not (tmp_path / "both").exists()


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as sock:
        sock.bind(("::1", 0))
        return True
    return False


@pytest.mark.linux
def test_nothing_stays_open_if_one_of_several_addresses_is_unusable(tmp_path: Path) -> None:
    files = len(os.listdir("/proc/self/fd"))
    with pytest.raises(ValueError, match="invalid address"):
        Host(0, [f"unix:{tmp_path}/good", "bad"])
    assert list(tmp_path.iterdir()) == []
    assert len(os.listdir("/proc/self/fd")) == files


@pytest.mark.parametrize("late", [0, 2])
def test_host_that_joins_late_connects_to_all_running_hosts(hosts, late: int) -> None:
    mesh = hosts(3, connect=False)
    others = [host for host in mesh if host.transport.host != late]
    connect_all(others)
    mesh[late].transport.connect(addresses(others), PATIENCE, there=range(3))
    for host in others:
        host.wait(lambda h=host: late in h.joined)
    assert_works(mesh)


@pytest.mark.parametrize("tcp", [False, True, STRIPED])
@pytest.mark.parametrize("number", [0, 2])
def test_lost_host_can_reconnect_and_be_lost_again(hosts, tcp: bool, number: int) -> None:
    mesh = hosts(3, tcp=tcp)
    others = [host for host in mesh if host.transport.host != number]
    mesh[number].transport.abort()
    for turn in (1, 2):
        for host in others:
            host.wait(lambda h=host, t=turn: h.lost() == [(number, False)] * t)
            assert host.transport.send(number, b"lost") is False
        back = Host(number, "tcp:127.0.0.1:0" if tcp else local_address(number))
        try:
            back.transport.connect(addresses(others), PATIENCE, there=range(3))
            assert sorted(back.joined) == sorted(addresses(others))
            for host in others:
                host.wait(lambda h=host, t=turn: h.joined.count(number) == 1 + t)
                assert back.transport.send(host.transport.host, b"back", torch.ones(50_000))
                assert host.transport.send(number, b"welcome", torch.ones(50_000))
            for host in others:
                host.wait(lambda h=host, t=turn: len(h.frames(number)) == t)
                back.wait(lambda h=host, b=back: len(b.frames(h.transport.host)) == 1)
        finally:
            back.transport.abort()
    for host in others:
        host.wait(lambda h=host: h.lost() == [(number, False)] * 3)
        assert host.errors == []


def test_reconnecting_host_retries_until_its_old_connection_is_dropped(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = hosts(2)
    gate = held(a)
    b.transport.abort()
    back = Host(1, local_address(1))
    try:
        threading.Timer(0.0, gate.set).start()
        back.transport.connect({0: a.transport.address}, PATIENCE, there=[0])
        a.wait(lambda: a.joined == [1, 1])
        # A third process with the same ID is refused, with the reason.
        third = Host(1, local_address(1))
        # The short timeout must end the retries, but not the handshake.
        monkeypatch.setattr(
            "offbeat.real.transport.transport.dial",
            lambda *args, **options: dial(*args, **options | {"timeout": PATIENCE}),
        )
        try:
            with pytest.raises(ConnectionError, match="process 1 is already connected"):
                third.transport.connect({0: a.transport.address}, 0.01, there=[0])
        finally:
            third.transport.abort()
        assert back.transport.send(0, b"back")
        a.wait(lambda: a.frames(1) == [b"back"])
    finally:
        back.transport.abort()


@pytest.mark.parametrize(
    ("listen", "text"),
    [
        ("unix:/" + "x" * 107, "108 bytes exceeds the limit of 107"),
        ("unix:", "invalid address"),
        ("tcp:127.0.0.1", "invalid address"),
        ("tcp:localhost:0", "localhost"),
        ("tcp:0.0.0.0:0", "use a specific interface"),
        ("pigeon:1", "invalid address"),
    ],
)
def test_invalid_listen_address_raises_value_error(listen: str, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        Host(0, listen)


@pytest.mark.linux
def test_listening_at_an_address_in_use_fails_and_keeps_its_socket_file(
    hosts, tmp_path: Path
) -> None:
    hosts(1, connect=False)
    with pytest.raises(OSError, match=f"cannot listen at unix:{tmp_path}/0.sock: Address already"):
        Host(0, f"unix:{tmp_path}/0.sock")
    assert (tmp_path / "0.sock").exists()


def test_callback_exceptions_go_to_on_error_and_do_not_stop_the_thread() -> None:
    errors: list[str] = []
    done = threading.Event()

    def fail(text: str) -> None:
        raise SystemExit(text)  # Unlike an Exception, this would end the thread silently.

    def on_error(error: BaseException) -> None:
        errors.append(str(error))

    a = Transport(0, local_address(0), SECRET, lambda *_: None, lambda *_: None)
    b = Transport(
        1,
        local_address(1),
        SECRET,
        on_frame=lambda source, parts: fail(f"frame {bytes(parts[0]).decode()}"),
        on_lost=lambda host, graceful: fail(f"lost {host}"),
        on_error=on_error,
    )
    try:
        a.connect({1: b.address}, PATIENCE)
        b.call_soon(lambda: fail("soon"))
        a.send(1, b"1")
        a.send(1, b"2")
        a.close(PATIENCE)
        b.close(PATIENCE)
        b.call_soon(done.set)
    finally:
        a.abort()
        b.abort()
    assert sorted(errors) == ["frame 1", "frame 2", "lost 0", "soon"]


@pytest.mark.parametrize("where", ["receive", "stop_receiving"])
def test_failure_of_the_transport_thread_reports_all_peers_as_lost(hosts, where: str) -> None:
    a, b, c = hosts(3)

    def fail() -> None:
        raise KeyError("a bug")

    setattr(a.transport._mesh.peers[1], where, fail)
    b.transport.abort()
    a.wait(lambda: len(a.lost()) == 2)
    assert sorted(a.lost()) == [(1, False), (2, False)]
    assert {*map(repr, a.errors)} == {"KeyError('a bug')"}
    c.wait(lambda: sorted(c.lost()) == [(0, False), (1, False)])
    assert a.transport.close(PATIENCE) is False


def test_ticks_and_calls_run_in_order_in_the_transport_thread(hosts) -> None:
    ticks: list[threading.Thread] = []
    enough = threading.Event()

    def on_tick() -> None:
        ticks.append(threading.current_thread())
        if len(ticks) == 3:
            enough.set()

    (host,) = hosts(1, on_tick=on_tick, tick=0.01)
    assert enough.wait(PATIENCE)
    assert {thread.name for thread in ticks} == {"offbeat-transport-0"}
    order: list[int] = []
    for k in range(100):
        host.transport.call_soon(lambda k=k: order.append(k))
    host.transport.close()
    assert order == list(range(100))


def test_callback_may_call_abort_but_not_close(hosts) -> None:
    a, b = hosts(2)
    thread = next(t for t in threading.enumerate() if t.name == "offbeat-transport-0")
    a.transport.call_soon(a.transport.close)
    a.wait(lambda: bool(a.errors))
    assert "it would deadlock" in str(a.errors[0])
    a.transport.call_soon(a.transport.abort)
    thread.join(PATIENCE)
    assert not thread.is_alive()
    b.wait(lambda: b.lost() == [(0, False)])


def test_transport_rejects_an_unknown_peer_oversized_frame_zero_limit_or_empty_secret(
    hosts,
) -> None:
    a, _ = hosts(2, max_frame_bytes=10)
    with pytest.raises(ValueError, match="process 0 is not connected to process 7"):
        a.transport.send(7, b"")
    with pytest.raises(ValueError, match="11 bytes for process 1 exceeds the limit of 10"):
        a.transport.send(1, bytes(5), bytes(6))
    with pytest.raises(ValueError, match="below must be at least 1, got 0"):
        a.transport.wait_outbox(0, 1.0)
    with pytest.raises(ValueError, match="secret is empty"):
        Host(0, local_address(0), secret=b"")


@pytest.mark.linux
def test_remote_peer_times_out_unless_it_sends_heartbeats(hosts, clock) -> None:
    (host,) = hosts(1, tcp=True, patience=2.9)
    with member(host, 5) as silent, member(host, 6) as alive:
        for _ in range(6):
            assert host.lost() == []
            alive.sendall(header(Kind.HEARTBEAT, 6, 0))
            clock.advance(0.5, host)
        assert host.lost() == [(5, False)]
        assert silent.recv(2 * HEADER.size, socket.MSG_WAITALL) == 2 * header(Kind.HEARTBEAT, 0, 0)


@pytest.mark.parametrize(
    "tcp",
    [pytest.param(True, marks=pytest.mark.linux), False],
    ids=["another machine", "this machine"],
)
def test_receiving_lists_peers_with_a_partially_received_frame(hosts, tcp: bool, clock) -> None:
    (a,) = hosts(1, tcp=tcp)
    payload = b"".join(compose([memoryview(bytes(1 << 20))]))
    frame = header(Kind.DATA, 5, len(payload)) + payload
    with dial(a.transport.address, host=5, to=0, secret=SECRET, timeout=PATIENCE) as slow:
        assert a.transport.receiving() == set()
        slow.sendall(frame[: 1 << 19])
        wait_until(lambda: a.transport.receiving() == {5})

        def receiving_after_a_pause() -> set[int]:
            clock.advance(2 * peer.SENDING_SECONDS, a)
            return a.transport.receiving()

        # A local process may hang there. Bytes that are still in flight end the first pauses.
        wait_until(lambda: receiving_after_a_pause() == ({5} if tcp else set()))
        slow.sendall(frame[1 << 19 :])
        a.wait(lambda: len(a.frames(5)) == 1)
        assert a.transport.receiving() == set()


@pytest.mark.linux
def test_descriptor_refused_by_the_kernel_is_retried_on_later_ticks(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks: list[None] = []
    a, b = hosts(2, tick=0.01, on_tick=lambda: ticks.append(None))
    write, refusals = Outbox._write_once, []
    ends = len(ticks) + 20

    def refuse_for_some_ticks(outbox: Outbox, sock: socket.socket) -> int:
        if outbox._descriptors and len(ticks) < ends:
            refusals.append(len(ticks))
            raise OSError(errno.ETOOMANYREFS, "too many references")
        return write(outbox, sock)

    monkeypatch.setattr(Outbox, "_write_once", refuse_for_some_ticks)
    content = bytes(1 << 20)
    assert a.transport.send(1, torch.frombuffer(bytearray(content), dtype=torch.uint8))
    b.wait(lambda: len(b.frames(0)) == 1)
    assert b.frames(0) == [content]
    # Retries happen once per tick or event. A busy loop would retry thousands of times.
    assert 2 <= len(refusals) < 100, "it was tried again without a pause"


@pytest.mark.linux
@pytest.mark.parametrize(("files", "then"), [(1 << 16, 1 << 16), (1000, 1024)])
def test_transport_raises_the_open_file_limit_but_never_lowers_it(
    files: int, then: int, hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    import resource

    monkeypatch.setattr(open_files, "FILE_LIMIT", files)
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    try:
        hosts(2)
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(then, before[1]), before[1])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_local_peer_has_no_liveness_timeout(hosts, clock) -> None:
    a, b = hosts(2, patience=0.01)
    for _ in range(5):
        clock.advance(0.5, a)
    assert a.lost() == []
    assert_works([a, b])


class TestLiveness:
    """The liveness timeout, with a fake count of unacknowledged bytes."""

    @pytest.fixture
    def line(self, monkeypatch: pytest.MonkeyPatch) -> list[int]:
        on_the_way = [0]
        monkeypatch.setattr(liveness, "_unacknowledged", lambda sock: on_the_way[0])
        return on_the_way

    @pytest.fixture
    def tracker(self, line: list[int]) -> liveness.Liveness:
        return liveness.Liveness(socket.socket.__new__(socket.socket), 100.0, 30.0)

    def test_liveness_tracker_measures_silence_from_the_last_received_byte(self, tracker) -> None:
        assert tracker.silence(107.0) == 7
        tracker.last_received = 106.0
        assert tracker.silence(107.0) == 1
        tracker.discount(5.0)
        assert tracker.silence(107.0) == 0
        assert tracker.timeout == 30

    def test_liveness_timeout_depends_on_bytes_in_flight_and_bandwidth(self, tracker, line) -> None:
        tracker.wrote(10_000, 100.0)
        line[0] = 9_000
        tracker.measure(101.0)
        assert tracker.bandwidth == 1000
        assert tracker.timeout == 30 + 2 * 9
        line[0] = 6_000
        tracker.measure(102.0)
        assert tracker.bandwidth == 1000 + liveness.SMOOTHING * 2000
        # An outage changes neither the bandwidth estimate nor the timeout.
        before = tracker.timeout
        for second in range(103, 120):
            tracker.measure(float(second))
        assert tracker.timeout == before
        assert tracker.silence(119.0) == 19

    def test_heartbeats_do_not_lower_the_bandwidth_estimate(self, tracker, line) -> None:
        for second in range(101, 120):
            tracker.wrote(40, second - 0.9)
            tracker.measure(float(second))
        # The peer loses power while large frames are in flight. The timeout must not grow to hours.
        tracker.wrote(4_000_000, 119.5)
        line[0] = 4_000_000
        tracker.measure(120.0)
        assert tracker.timeout == 30


@pytest.mark.parametrize("tcp", [False, True])
def test_frames_for_a_peer_that_sends_goodbye_and_stops_reading_are_dropped(
    hosts, clock, tcp: bool
) -> None:
    (a,) = hosts(1, tcp=tcp, connect=False, patience=0.5)
    began = clock.now
    with dial(a.transport.address, host=7, to=0, secret=SECRET, timeout=PATIENCE) as sock:
        a.wait(lambda: a.joined == [7])
        assert a.transport.send(7, bytes(64 << 20))
        sock.sendall(header(Kind.GOODBYE, 7, 0))
        while a.transport.outbox_bytes:
            assert clock.now < began + PATIENCE
            clock.advance(0.25, a)
        assert a.lost() == [(7, True)]
