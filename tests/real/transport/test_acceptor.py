"""Invalid connections and frames are refused cheaply, without disturbing other peers."""

import contextlib
import logging
import mmap
import os
import random
import socket
import struct
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat.real.transport import acceptor
from offbeat.real.transport.peer import ANNOUNCEMENT
from offbeat.real.transport.shm.buffers import MIN_BUFFER_SIZE
from offbeat.real.transport.shm.mappings import DESCRIPTORS_PER_READ
from offbeat.real.transport.shm.payload import Where, compose, split
from offbeat.real.transport.wire.framing import (
    HEADER,
    MAGIC,
    VERSION,
    FrameError,
    FrameReader,
    Kind,
    header,
)
from offbeat.real.transport.wire.handshake import NONCE_BYTES, PROOF_BYTES, proof
from offbeat.system.cores import count_open_files
from offbeat.system.platforms import is_linux
from tests.support.hosts import SECRET, member, raw_socket, settle


def read(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        chunk = sock.recv(count - len(data))
        if not chunk:
            raise EOFError
        data += chunk
    return data


def challenge(sock: socket.socket) -> bytes:
    """Read the challenge and return the acceptor's nonce."""
    return read(sock, HEADER.size + NONCE_BYTES)[HEADER.size :]


def assert_refused(sock: socket.socket, most: int = HEADER.size) -> None:
    """Assert that the other end closes the connection after sending at most `most` bytes."""
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while chunk := sock.recv(4096):
            received += chunk
    assert len(received) <= most


def answer(nonce: bytes, *, secret: bytes = SECRET, role="dial", host: int = 7, to: int = 0):
    mine = bytes(NONCE_BYTES)
    between = {"dialer": host, "acceptor": to, "dialer_nonce": mine, "acceptor_nonce": nonce}
    claimed = proof(secret, role, **between, session=b"")
    return header(Kind.ANSWER, host, NONCE_BYTES + PROOF_BYTES) + mine + claimed


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda nonce: answer(nonce, secret=b"a guess"), "wrong secret"),
        (lambda nonce: answer(nonce, role="accept"), "wrong secret"),
        (lambda nonce: answer(nonce, to=1), "wrong secret"),
        (lambda nonce: answer(bytes(NONCE_BYTES)), "wrong secret"),
        (lambda nonce: answer(nonce, host=1), "process 1 is already connected"),
        (lambda nonce: answer(nonce, host=0), "process 0 is already connected"),
        (lambda nonce: answer(nonce)[: HEADER.size + 9], "the handshake timed out"),
        (lambda nonce: header(Kind.ANSWER, 7, 1 << 40), "exceeds the limit of 128"),
        (lambda nonce: header(Kind.DATA, 7, 3) + b"abc", "expected a challenge response"),
        (lambda nonce: HEADER.pack(MAGIC, VERSION + 1, Kind.ANSWER, 7, 64), "protocol version"),
        (lambda nonce: b"GET / HTTP/1.1\r\nHost: offbeat\r\n\r\n", "expected a frame"),
    ],
    ids=[
        "secret",
        "role",
        "other",
        "replayed",
        "taken",
        "own",
        "half",
        "long",
        "data",
        "version",
        "http",
    ],
)
def test_invalid_handshake_answers_are_refused_and_logged(run, make, reason, caplog, clock) -> None:
    caplog.set_level(logging.WARNING)
    with raw_socket(run[0]) as sock:
        sock.sendall(make(challenge(sock)))
        clock.advance(acceptor.HANDSHAKE_SECONDS + 1, run[0])
        assert_refused(sock)
    whose = " from 127.0.0.1" if run[0].transport.address.startswith("tcp:") else ""
    assert f"offbeat refused a connection{whose}: " in caplog.text
    assert reason in caplog.text
    assert run[0].errors == []


def test_replayed_handshake_is_refused(run) -> None:
    with raw_socket(run[0]) as first:
        recorded = answer(challenge(first))
        first.sendall(recorded)
        assert HEADER.unpack(read(first, HEADER.size))[2] == Kind.WELCOME
    run[0].wait(lambda: run[0].lost() == [(7, False)])
    with raw_socket(run[0]) as again:
        challenge(again)
        again.sendall(recorded)
        assert_refused(again)


def memory() -> int:
    """Return this process's resident memory, in bytes. It is measured only on Linux."""
    if not is_linux():
        return 0
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * mmap.PAGESIZE


def test_many_half_open_connections_use_little_memory_and_time_out(run, clock) -> None:
    before, files = memory(), count_open_files()
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(raw_socket(run[0])) for _ in range(150)]
        for sock in strangers:
            challenge(sock)
            sock.send(header(Kind.ANSWER, 7, 64)[: len(strangers) % HEADER.size])
        # A legitimate peer can still connect.
        member(run[0], 9).close()
        run[0].wait(lambda: run[0].lost() == [(9, False)])
        assert memory() - before < 64 << 20
        clock.advance(acceptor.HANDSHAKE_SECONDS + 1, run[0])
        for sock in strangers:
            assert_refused(sock)
    settle(run[0].transport)
    assert count_open_files() == files


def test_legitimate_peer_connects_while_stalled_handshakes_fill_the_limit(
    run, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(acceptor, "MAX_HANDSHAKES", 5)
    monkeypatch.setattr(acceptor, "EVICTION_SECONDS", 0.1)
    monkeypatch.setattr(acceptor, "HANDSHAKE_SECONDS", 3600.0)  # Only evictions make room.
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(raw_socket(run[0])) for _ in range(20)]
        for sock in strangers[:15]:
            challenge(sock)
            assert_refused(sock)
        member(run[0], 9).close()
        run[0].wait(lambda: run[0].lost() == [(9, False)])
    assert "5 handshakes are already in progress" in caplog.text


def test_recent_handshakes_are_not_evicted_when_the_limit_is_reached(run, monkeypatch) -> None:
    monkeypatch.setattr(acceptor, "MAX_HANDSHAKES", 2)
    with contextlib.ExitStack() as stack:
        socks = [stack.enter_context(raw_socket(run[0])) for _ in range(4)]
        for number, sock in enumerate(socks, 10):
            sock.sendall(answer(challenge(sock), host=number))
            assert HEADER.unpack(read(sock, HEADER.size))[2] == Kind.WELCOME
    run[0].wait(lambda: sorted(dict(run[0].lost())) == [10, 11, 12, 13])


def test_logging_of_refused_connections_is_rate_limited(run, clock, monkeypatch, caplog) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(acceptor, "MAX_LOGGED", 3)
    for _ in range(30):
        with raw_socket(run[0]) as sock:
            challenge(sock)
    clock.advance(acceptor.LOG_SECONDS + 1, run[0])
    assert caplog.text.count("refused a connection") <= 3
    assert "more connections" in caplog.text


def test_progress_does_not_extend_the_handshake_timeout(run, clock, caplog) -> None:
    with raw_socket(run[0]) as sock:
        for byte in answer(challenge(sock))[:4]:
            assert "timed out" not in caplog.text
            sock.send(bytes([byte]))
            clock.advance(0.3 * acceptor.HANDSHAKE_SECONDS, run[0])
        assert_refused(sock)
    assert "the handshake timed out" in caplog.text


def data(*parts: bytes, **change: int) -> bytes:
    content = b"".join(compose([memoryview(part) for part in parts]))
    return header(Kind.DATA, 7, change.get("length", len(content))) + content


def referring(where: int, buffer: int, token: int, offset: int, length: int) -> bytes:
    content = struct.pack("!IIBIQQQ", 1, 0, where, buffer, token, offset, length)
    return header(Kind.DATA, 7, len(content)) + content


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (header(Kind.DATA, 7, 1 << 50), "exceeds the limit of"),
        (header(Kind.DATA, 7, 0), "payload of 0 bytes"),
        (header(Kind.DATA, 7, 8) + b"\xff" * 4 + bytes(4), "hold 4294967295 parts and 0"),
        (header(Kind.DATA, 7, 8) + bytes(4) + b"\xff" * 4, "0 parts and 4294967295 releases"),
        (header(Kind.DATA, 7, 16) + struct.pack("!IIQ", 0, 1, 3), "released buffer 3, which it"),
        (data(b"abc", length=66), "payload of 66 bytes has a part that ends at 67"),
        (data(b"abc", length=68) + b"x", "payload of 68 bytes has trailing data after byte 67"),
        (data(b"abc") + bytes(HEADER.size), "expected a frame"),
        (referring(Where.BORROWED, 1, 1, 0, 10), "shared buffer 1 does not contain"),
        (referring(Where.TRANSFERRED, 1, 1, 0, 10), "shared buffer 1 does not contain"),
        (referring(Where.RETURNED, 1, 5, 0, 10), "does not own 10 bytes at 0 of buffer 5"),
        (referring(9, 1, 5, 0, 10), "a part with unknown location 9"),
        (
            header(Kind.BUFFER, 7, ANNOUNCEMENT.size) + ANNOUNCEMENT.pack(1, MIN_BUFFER_SIZE),
            "without its file descriptor",
        ),
        (header(Kind.RELEASE, 7, 8) + bytes(8), "released buffer 0, which it had not borrowed"),
        (header(Kind.RELEASE, 7, 7) + bytes(7), "RELEASE of 7 bytes"),
        (header(Kind.WELCOME, 7, 32) + bytes(32), "WELCOME after the handshake"),
        (header(Kind.DATA, 1, 0), "claims to be from process 1"),
    ],
    ids=[
        "long",
        "empty",
        "table",
        "tokens in table",
        "release",
        "cut",
        "more",
        "after",
        "slot",
        "gift",
        "return",
        "place",
        "handover",
        "loan",
        "tokens",
        "kind",
        "name",
    ],
)
def test_peer_that_violates_the_protocol_is_dropped_with_a_reason(run, sent, reason) -> None:
    before = memory()
    with member(run[0]) as sock:
        sock.sendall(sent)
        run[0].wait(lambda: run[0].lost() == [(7, False)])
    (told,) = map(str, run[0].errors)
    assert told.startswith("process 0 dropped the connection to process 7: ")
    assert reason in told
    assert memory() - before < 64 << 20


@pytest.mark.linux
def test_large_frame_uses_memory_only_as_its_data_arrives(run) -> None:
    before = memory()
    with member(run[0]) as sock:
        sock.sendall(header(Kind.DATA, 7, 4 << 30) + bytes(100_000))
        settle(run[0].transport)
        assert memory() - before < 64 << 20
    run[0].wait(lambda: run[0].lost() == [(7, False)])


@pytest.mark.linux
@pytest.mark.parametrize("run", ["unix"], indirect=True)
@pytest.mark.parametrize("count", [1, DESCRIPTORS_PER_READ + 1, 100])
def test_unexpected_file_descriptors_are_closed(run, count: int) -> None:
    with contextlib.ExitStack() as stack:
        files = len(os.listdir("/proc/self/fd"))
        descriptors = [os.open("/dev/null", os.O_RDONLY) for _ in range(count)]
        for fd in descriptors:
            stack.callback(os.close, fd)
        with raw_socket(run[0]) as outside, member(run[0]) as inside:
            # No descriptors are accepted before the handshake.
            socket.send_fds(outside, [b"x"], descriptors)
            content = ANNOUNCEMENT.pack(1, MIN_BUFFER_SIZE)
            frame = header(Kind.BUFFER, 7, len(content)) + content
            socket.send_fds(inside, [frame], descriptors)
            run[0].wait(lambda: run[0].lost() == [(7, False)])
            too_many = count > DESCRIPTORS_PER_READ
            reason = "too many file descriptors" if too_many else "not sealed memory"
            assert reason in str(run[0].errors[0])
            outside.shutdown(socket.SHUT_WR)
            assert_refused(outside, HEADER.size + NONCE_BYTES)
    assert len(os.listdir("/proc/self/fd")) == files


def test_transport_listens_only_on_the_requested_local_addresses(run) -> None:
    for host in run:
        for address in host.transport.addresses:
            assert address.startswith(("unix:", "tcp:127.0.0.1:"))


class Replay:
    """A fake socket that returns `content` in pieces of the given sizes."""

    def __init__(self, content: bytes, sizes: list[int]) -> None:
        self.content, self.sizes = content, sizes

    def recv_into(self, buffer: memoryview) -> int:
        most = min(len(buffer), self.sizes.pop() if self.sizes else 1 << 20)
        piece, self.content = self.content[:most], self.content[most:]
        buffer[: len(piece)] = piece
        return len(piece)


frames = st.one_of(
    st.binary(max_size=60),
    st.builds(
        lambda kind, source, content: (
            HEADER.pack(MAGIC, VERSION, kind, source, len(content)) + content
        ),
        st.integers(0, 255),
        st.integers(0, 2**32 - 1),
        st.binary(max_size=60),
    ),
)


@settings(max_examples=300)
@given(st.lists(frames, max_size=5), st.lists(st.integers(1, 70)), st.sampled_from([0, 100]))
def test_arbitrary_bytes_parse_as_bounded_frames_or_raise_an_error(
    pieces: list[bytes], sizes: list[int], ahead: int
) -> None:
    reader, sock = FrameReader(50, ahead=ahead), Replay(b"".join(pieces), sizes)
    with contextlib.suppress(FrameError, EOFError):
        while True:
            frame = reader.step(sock)  # pyright: ignore[reportArgumentType]
            assert frame is None or frame.payload.nbytes <= 50


@settings(max_examples=300)
@given(
    st.lists(st.binary(max_size=60), max_size=6),
    st.lists(st.integers(1, 70)),
    st.sampled_from([0, 30, 100]),
)
def test_frames_are_reassembled_in_order_however_the_reads_are_split(
    contents: list[bytes], sizes: list[int], ahead: int
) -> None:
    sent = b"".join(header(Kind.DATA, 7, len(content)) + content for content in contents)
    reader, sock = FrameReader(60, ahead=ahead), Replay(sent, sizes)
    received: list[memoryview] = []
    with contextlib.suppress(EOFError):
        while True:
            staged, left = reader.has_staged, len(sock.content)
            frame = reader.step(sock)  # pyright: ignore[reportArgumentType]
            assert not staged or len(sock.content) == left
            assert ahead or not reader.has_staged
            if frame is not None:
                received.append(frame.payload)
    # Check only at the end, to detect payloads that later reads overwrote.
    assert [bytes(payload) for payload in received] == contents


def refuse(where: Where, buffer: int, token: int, offset: int, length: int) -> memoryview:
    raise FrameError("no slots here")


def no_loan(token: int) -> None:
    raise FrameError("no loans here")


@settings(max_examples=300)
@given(st.lists(st.binary(max_size=200), max_size=6))
def test_split_is_the_inverse_of_compose(parts: list[bytes]) -> None:
    payload = bytearray(b"".join(compose([memoryview(part) for part in parts])))
    assert [bytes(part) for part in split(memoryview(payload), refuse, no_loan)] == parts


@settings(max_examples=300)
@given(
    st.lists(st.binary(max_size=200), max_size=6),
    st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), max_size=8),
    st.integers(-80, 80),
)
def test_corrupted_payload_yields_in_bounds_parts_or_an_error(parts, damage, change) -> None:
    payload = bytearray(b"".join(compose([memoryview(part) for part in parts])))
    for place, value in damage:
        payload[place % min(len(payload), 200)] = value
    payload = payload[:change] if change < 0 else payload + bytes(change)
    with contextlib.suppress(FrameError):
        found = split(memoryview(payload), refuse, no_loan)
        assert sum(map(len, found)) <= len(payload)


def test_random_bytes_never_pass_the_handshake(run) -> None:
    noise = random.Random(0)
    for _ in range(20):
        with raw_socket(run[0]) as sock:
            with contextlib.suppress(OSError):  # It may be refused before the last byte.
                sock.sendall(noise.randbytes(noise.randrange(1, 300)))
                sock.shutdown(socket.SHUT_WR)
            assert_refused(sock, HEADER.size + NONCE_BYTES)
