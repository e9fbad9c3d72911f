"""Bundles of TCP connections: their number, their handshake and the order of their bytes."""

import contextlib
import functools
import random
import select
import socket

import pytest

from offbeat.real.transport import acceptor
from offbeat.real.transport.wire import streams
from offbeat.real.transport.wire.handshake import HandshakeError, dial
from offbeat.real.transport.wire.streams import LABEL, STRIPE_BYTES, Bundle, stream_count
from offbeat.util.errors import RunError
from tests.support.hosts import PATIENCE, SECRET, Host


@pytest.fixture
def pair():
    made = []

    def make():
        made.extend(Host(number, "tcp:127.0.0.1:0") for number in range(2))
        return made

    yield make
    for host in made:
        host.transport.abort()


def test_number_of_connections_grows_with_the_round_trip_time():
    trips = (0.0, 0.0002, 0.005, 0.02, 0.06, 0.2)
    assert [stream_count(trip) for trip in trips] == [1, 1, 1, 4, 12, 16]


@pytest.mark.parametrize(("samples", "count"), [([0.0], 1), ([0.3, 0.0], 1), ([0.02, 0.1], 4)])
def test_one_delayed_packet_does_not_increase_the_number_of_connections(
    samples, count, pair, monkeypatch
):
    measured = iter(samples)
    monkeypatch.setattr(streams, "_round_trip", lambda sock: next(measured))
    a, b = pair()
    a.transport.connect({1: b.transport.address}, PATIENCE)
    b.wait(lambda: b.joined == [0])
    assert b.transport.most_streams == count


@pytest.mark.parametrize("text", ["0", "65", "many"])
def test_invalid_offbeat_streams_raises_an_error_with_its_value(text, pair, monkeypatch):
    monkeypatch.setenv("OFFBEAT_STREAMS", text)
    with pytest.raises(
        RunError, match=f"OFFBEAT_STREAMS is '{text}'; it must be an integer from 1"
    ):
        pair()


def test_peer_joins_only_with_a_complete_bundle_and_stray_connections_are_closed(pair, monkeypatch):
    _, b = pair()
    call = functools.partial(dial, b.transport.address, host=0, to=1, timeout=PATIENCE)

    def stream(name, place, size, secret=SECRET):
        return call(lambda _: LABEL.pack(name, place, size), secret=secret)

    with stream(b"ours", 0, 2), stream(b"other", 1, 2) as stray:
        for bad in ((b"ours", 1, 2, b"a guess"), (b"ours", 2, 2), (b"ours", 1, 200)):
            with pytest.raises(HandshakeError):
                stream(*bad)
        with stream(b"ours", 0, 2) as duplicate:
            assert duplicate.recv(1) == b""
        assert b.joined == []
        with stream(b"ours", 1, 2):
            b.wait(lambda: b.joined == [0])
            monkeypatch.setattr(acceptor, "LIVENESS_TIMEOUT", 0.0)
            assert stray.recv(1) == b""


def test_every_stream_starts_with_a_large_receive_buffer_and_wakes_for_one_byte():
    with socket.create_server(("127.0.0.1", 0)) as server:
        sockets = [socket.create_connection(server.getsockname()) for _ in range(2)]
        with Bundle(sockets):
            for sock in sockets:
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= 1 << 21
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def connections(count):
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = [socket.create_connection(server.getsockname()) for _ in range(count)]
        return near, [server.accept()[0] for _ in near]


def test_bundle_skips_a_full_connection():
    near, far = connections(2)
    with Bundle(near) as sender, Bundle(far) as receiver:
        sender._room.unregister(near[1])  # As if it were always full.
        sent = memoryview(random.Random(0).randbytes(5 * STRIPE_BYTES))
        received, out, at = memoryview(bytearray(len(sent))), 0, 0
        while at < len(sent):
            with contextlib.suppress(BlockingIOError):
                out += sender.sendmsg([sent[out:]])
            with contextlib.suppress(BlockingIOError):
                at += receiver.recv_into(received[at:])
            assert receiver.reading is far[0]
    assert received == sent


def test_invalid_connection_index_after_a_stripe_raises_an_error():
    near, far = connections(2)
    with Bundle(near), Bundle(far) as receiver:
        near[0].sendall(bytes(STRIPE_BYTES) + b"\2")
        far[0].setblocking(True)
        with pytest.raises(ConnectionError, match="invalid stream 2 of 2"):
            receiver.recv_into(memoryview(bytearray(2 * STRIPE_BYTES)))


def test_bytes_before_a_broken_stream_arrive_and_none_after_it():
    near, far = connections(3)
    sent, received = random.Random(0).randbytes(3 * STRIPE_BYTES), bytearray()
    with Bundle(far) as bundle, near[0], near[1], near[2]:
        near[2].sendall(sent[2 * STRIPE_BYTES :])
        near[1].sendall(sent[STRIPE_BYTES : STRIPE_BYTES + 5])
        near[1].close()
        poll = select.poll()
        poll.register(bundle, select.POLLIN)
        assert not poll.poll(0)
        near[0].sendall(sent[:STRIPE_BYTES] + b"\1")
        buffer, count = memoryview(bytearray(len(sent))), None
        while count != 0:
            assert poll.poll(1000 * PATIENCE)
            with contextlib.suppress(BlockingIOError):
                count = bundle.recv_into(buffer)
                received += buffer[:count]
    assert received == sent[: STRIPE_BYTES + 5]
