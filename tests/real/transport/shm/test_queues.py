"""Shared-memory queues: small frames are never lost, and stay in order with socket frames."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import resource
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat.real.transport.shm import queues
from offbeat.real.transport.shm.buffers import sealed_file
from offbeat.real.transport.shm.queues import RECEIVER_ASLEEP, QueueFile, QueuePair
from offbeat.real.transport.wire.framing import FrameError, Kind, header
from offbeat.system import linux
from offbeat.system.forks import start_fork_server
from offbeat.tensors.parameters import COPIED
from tests.support.hosts import PATIENCE, Host, held, member, wait_until

pytestmark = pytest.mark.skipif(
    not queues.AVAILABLE, reason="the C extension for shared-memory queues is not built"
)

CELLS = 8
"""The number of frames that a queue holds."""
SMALL, LARGE = 1000, COPIED
"""Element counts of a tensor that fits in a queue, and of one that does not."""


def both_ends() -> tuple[queues.FrameQueue, queues.FrameQueue]:
    file = QueueFile()
    return queues.FrameQueue(file.fd), queues.FrameQueue(file.fd)


def content(queue: queues.FrameQueue) -> list[bytes] | None:
    parts = queue.take()
    return None if parts is None else [bytes(part) for part in parts]


parts = st.lists(st.binary(max_size=300), min_size=1, max_size=16)


@settings(deadline=None)
@given(st.lists(st.one_of(parts, st.none()), max_size=60))
def test_queue_returns_frames_unchanged_and_in_order(steps: list[list[bytes] | None]):
    writer, reader = both_ends()
    under_way: list[list[bytes]] = []
    for frame in steps:
        if frame is None:
            assert reader.ready == bool(under_way)
            assert content(reader) == (under_way.pop(0) if under_way else None)
        elif writer.write(frame, 0):
            under_way.append(frame)
        else:
            assert len(under_way) == CELLS
    for frame in under_way:
        assert content(reader) == frame
    assert reader.take() is None


def test_queue_copies_tensors_and_byte_views():
    writer, reader = both_ends()
    x, packed = torch.arange(5.0), bytearray(b"abc")
    assert writer.write((b"", memoryview(packed), packed, x), 0)
    x.zero_()
    packed[:] = b"xyz"
    empty, first, second, numbers = reader.take() or []
    assert (bytes(empty), bytes(first), bytes(second)) == (b"", b"abc", b"abc")
    received = torch.frombuffer(numbers, dtype=torch.float32)
    assert received.tolist() == [0, 1, 2, 3, 4]
    assert received.data_ptr() % 64 == 0
    received.add_(1)  # The receiver may modify it.
    assert received.tolist() == [1, 2, 3, 4, 5]


def test_referenced_frame_is_not_overwritten():
    writer, reader = both_ends()
    for k in range(CELLS):
        assert writer.write([bytes([k]) * SMALL, b"more"], 0)
    assert not writer.write([b"one too many"], 0)
    kept = [reader.take() for _ in range(CELLS)]
    assert not writer.write([b"one too many"], 0)
    view = (kept[3] or [])[0][10:20]
    del kept[3]
    assert not writer.write([b"one too many"], 0)
    assert bytes(view) == bytes([3]) * 10
    del view
    assert writer.write([b"now there is room"], 0)
    assert not writer.write([b"one too many"], 0)
    assert [bytes((frame or [])[0][:1]) for frame in kept] == [
        bytes([k]) for k in (0, 1, 2, 4, 5, 6, 7)
    ]
    assert content(reader) == [b"now there is room"]


@pytest.mark.parametrize("frame", [[], [bytes(2 * COPIED)], [b""] * 17, [bytes(COPIED)] * 2])
def test_queue_refuses_empty_or_oversized_frames_and_too_many_parts(frame: list[bytes]):
    writer, reader = both_ends()
    assert not writer.write(frame, 0)
    assert reader.take() is None


@pytest.mark.parametrize("part", [None, 5, "text", object()])
def test_only_bytes_and_tensors_can_be_written(part: object):
    writer, reader = both_ends()
    for frame in ([part], [b"before", part], part):
        with pytest.raises((TypeError, AttributeError)):
            writer.write(frame, 0)  # pyright: ignore[reportArgumentType]
    assert reader.take() is None


def test_queued_frame_waits_for_earlier_socket_frames():
    writer, reader = both_ends()
    assert writer.write([b"second"], 1)
    assert not reader.ready
    assert reader.take() is None
    assert queues.fall_asleep([reader])
    reader.passed = 1
    assert not queues.fall_asleep([reader])
    assert queues.ready([reader])
    assert content(reader) == [b"second"]


def test_only_the_first_write_to_a_sleeping_receiver_requests_a_wakeup():
    writer, reader = both_ends()
    assert writer.write([b"a"], 0) == 1
    assert not queues.fall_asleep([reader])
    reader.take()
    assert queues.fall_asleep([reader])
    assert writer.write([b"b"], 0) == RECEIVER_ASLEEP
    assert writer.write([b"c"], 0) == 1
    content(reader), content(reader)
    assert queues.fall_asleep([reader])
    queues.wake_up([reader])
    assert writer.write([b"d"], 0) == 1


def test_watch_returns_when_a_frame_arrives_or_the_timeout_expires():
    writer, reader = both_ends()
    _, other = both_ends()
    began = time.monotonic()
    assert not queues.watch([reader, other], 0.02)
    assert time.monotonic() - began >= 0.02
    timer = threading.Timer(0.05, writer.write, [[b"x"], 0])
    timer.start()
    assert queues.watch([other, reader], PATIENCE)
    timer.join()


@pytest.mark.parametrize("argument", [None, (), [None], [1, 2]])
def test_only_lists_of_queues_can_be_watched(argument: object):
    for function in (
        queues.ready,
        queues.fall_asleep,
        queues.wake_up,
        lambda a: queues.watch(a, 0.0),
    ):
        with pytest.raises(TypeError, match="a list of lanes"):
            function(argument)  # pyright: ignore[reportArgumentType]


def test_queue_between_two_processes_never_misses_a_wakeup():
    """The processes reply immediately, whether asleep or awake. A missed wakeup would hang."""
    there, back = QueueFile(), QueueFile()
    ours, theirs = socket.socketpair()
    child = os.fork()
    if child == 0:
        _answer(queues.FrameQueue(there.fd), queues.FrameQueue(back.fd), theirs)
    answers, questions = queues.FrameQueue(back.fd), queues.FrameQueue(there.fd)
    try:
        ours.settimeout(PATIENCE)
        pauses = random.Random(1)
        for k in range(3000):
            question = k.to_bytes(4, "little") * pauses.randrange(1, 5000)
            if questions.write([question], 0) == RECEIVER_ASLEEP:
                ours.send(b"!")
            if pauses.random() < 0.1:
                time.sleep(pauses.random() * 1e-4)
            while not answers.ready:
                if queues.fall_asleep([answers]):
                    ours.recv(1)
                queues.wake_up([answers])
            assert content(answers) == [question]
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        ours.close()
        theirs.close()


def _answer(questions: queues.FrameQueue, answers: queues.FrameQueue, bell: socket.socket) -> None:
    while True:
        while (parts := questions.take()) is None:
            if queues.fall_asleep([questions]):
                bell.recv(1)
            queues.wake_up([questions])
        if answers.write(parts, 0) == RECEIVER_ASLEEP:
            bell.send(b"!")


def test_forked_child_gets_a_private_copy_of_referenced_frames():
    writer, reader = both_ends()
    assert writer.write([b"kept" * SMALL], 0)
    assert writer.write([b"done"], 0)
    kept, done = (reader.take() or [])[0], reader.take()
    address = torch.frombuffer(kept, dtype=torch.uint8).data_ptr()
    ours, theirs = socket.socketpair()
    child = os.fork()
    if child == 0:
        theirs.recv(1)
        right = kept == b"kept" * SMALL
        kept[:4] = b"mine"
        del kept, done
        theirs.send(b"yes" if right else b"no")
        signal.pause()
    try:
        # The parent frees and reuses a cell, which must not affect the child.
        del done
        for _ in range(2 * CELLS):
            assert writer.write([b"other" * SMALL], 0)
            assert content(reader) == [b"other" * SMALL]
        ours.settimeout(PATIENCE)
        ours.send(b"1")
        assert ours.recv(3) == b"yes"
        assert kept == b"kept" * SMALL
        assert torch.frombuffer(kept, dtype=torch.uint8).data_ptr() == address
        del kept
        # The cell is usable again, and both ends of the queue still share its memory.
        for k in range(CELLS):
            assert writer.write([bytes([k]) * SMALL], 0)
        assert [content(reader) for _ in range(CELLS)] == [
            [bytes([k]) * SMALL] for k in range(CELLS)
        ]
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        ours.close()
        theirs.close()


@pytest.mark.slow
def test_writes_to_a_received_frame_during_a_fork_are_not_lost():
    writer, reader = both_ends()
    assert writer.write([torch.zeros(COPIED // 4)], 0)
    received = torch.frombuffer((reader.take() or [])[0], dtype=torch.float32)
    counts: list[int] = []
    done = threading.Event()

    def count() -> None:
        while not done.is_set():
            received.add_(1)
            counts.append(1)

    thread = threading.Thread(target=count)
    thread.start()
    try:
        for _ in range(20):
            if (child := os.fork()) == 0:
                os._exit(0)
            os.waitpid(child, 0)
    finally:
        done.set()
        thread.join()
    assert received.unique().tolist() == [len(counts)]


# Queues within a connection


def sends_on_queue(host: Host, to: int) -> bool:
    return host.transport._mesh.peers[to].queues.outgoing is not None


def open_queue(sender: Host, to: int) -> None:
    """Send the first small frame, which makes the receiver offer a queue, and wait for it."""
    sender.transport.send(to, b"head", torch.zeros(1))
    wait_until(lambda: sends_on_queue(sender, to))


def send_numbers(host: Host, to: int, numbers: range) -> None:
    for k in numbers:
        host.transport.send(to, b"head", torch.full((SMALL,), float(k)))


def numbers(host: Host, source: int) -> list[float]:
    """Return the first number of each frame received from `source`."""
    return [struct.unpack_from("f", frame, 4)[0] for frame in host.frames(source)]


@pytest.mark.parametrize("seed", range(2))
def test_frames_of_all_sizes_keep_their_order(hosts, seed: int) -> None:
    a, b = hosts(2)
    open_queue(a, 1)
    chosen = random.Random(seed)
    sent = [b"head" + bytes(4)]
    for k in range(600):
        size = chosen.choice([0, 1, SMALL, SMALL, SMALL, LARGE // 4, LARGE // 4 + 20_000])
        x = torch.full((size,), float(k))
        a.transport.send(1, b"%d" % k, x)
        sent.append(b"%d" % k + x.numpy().tobytes())
        if chosen.random() < 0.02:
            time.sleep(0.001)
    b.wait(lambda: len(b.frames(0)) == len(sent))
    assert b.frames(0) == sent
    assert sends_on_queue(a, 1)
    assert not sends_on_queue(b, 0)
    # Some frames used the socket, and the others used the queue.
    assert 0 < a.transport._mesh.peers[1].queues.sent < len(sent)


def test_frames_written_by_a_killed_process_still_arrive(tmp_path: Path) -> None:
    host = Host(1, f"unix:{tmp_path}/1")
    try:
        process = start_fork_server().Process(target=_write_and_die, args=(str(tmp_path),))
        process.start()
        host.transport.connect({0: f"unix:{tmp_path}/0"}, PATIENCE)
        host.wait(lambda: bool(host.lost()))
        process.join(PATIENCE)
        assert host.lost() == [(0, False)]
        assert numbers(host, 0) == [0, *range(20)]
    finally:
        host.transport.abort()


def _write_and_die(folder: str) -> None:
    host = Host(0, f"unix:{folder}/0")
    host.transport.connect({1: f"unix:{folder}/1"}, PATIENCE)
    open_queue(host, 1)
    send_numbers(host, 1, range(20))
    os.kill(os.getpid(), signal.SIGKILL)


def test_goodbye_arrives_after_earlier_frames(hosts) -> None:
    a, b = hosts(2)
    open_queue(a, 1)
    send_numbers(a, 1, range(50))
    assert a.transport.close(PATIENCE)
    b.wait(lambda: bool(b.lost()))
    assert numbers(b, 0) == [0, *range(50)]
    assert b.lost() == [(0, True)]


def test_frames_use_the_socket_when_the_queue_is_full(hosts) -> None:
    a, b = hosts(2)
    open_queue(a, 1)
    gate = held(b)
    send_numbers(a, 1, range(100))
    assert a.transport._mesh.peers[1].queues.sent == 1 + 100 - CELLS
    gate.set()
    b.wait(lambda: len(b.frames(0)) == 101)
    assert numbers(b, 0) == [0, *range(100)]


def test_interrupted_send_keeps_later_frames_in_order(hosts, monkeypatch) -> None:
    a, b = hosts(2)
    open_queue(a, 1)

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr("offbeat.real.transport.peer.compose", interrupted)
        with pytest.raises(KeyboardInterrupt):
            a.transport.send(1, b"head", torch.zeros(LARGE))
    send_numbers(a, 1, range(5))
    b.wait(lambda: len(b.frames(0)) == 6)
    assert numbers(b, 0) == [0, *range(5)]


def test_send_interrupted_while_writing_ends_the_connection(hosts, monkeypatch) -> None:
    """The receiver cannot know how much is missing, and would otherwise wait forever."""
    a, b = hosts(2)
    open_queue(a, 1)

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr("offbeat.real.transport.wire.send_queue.Outbox.send", interrupted)
        with pytest.raises(KeyboardInterrupt):
            a.transport.send(1, b"head", torch.zeros(LARGE))
    b.wait(lambda: b.lost() == [(0, False)])
    a.wait(lambda: a.lost() == [(1, False)])


def test_invalid_socket_frame_is_reported_even_if_the_queue_has_a_frame(hosts, monkeypatch) -> None:
    a, b = hosts(2)
    open_queue(a, 1)
    b.wait(lambda: len(b.frames(0)) == 1)

    def step(*_: object) -> None:
        send_numbers(a, 1, range(1))
        raise FrameError("no frame at all")

    monkeypatch.setattr(b.transport._mesh.peers[0]._reader, "step", step)
    a.transport.send(1, b"over the socket", torch.zeros(LARGE))
    b.wait(lambda: b.lost() == [(0, False)])
    assert "no frame at all" in str(b.errors[0])


def test_only_a_small_frame_from_a_local_peer_opens_a_queue(hosts) -> None:
    a, b = hosts(2)
    a.transport.send(1, b"head", torch.zeros(LARGE))
    b.wait(lambda: len(b.frames(0)) == 1)
    assert b.transport._mesh.peers[0].queues.incoming is None
    a.transport.send(1, b"a word")
    b.wait(lambda: len(b.frames(0)) == 2)
    assert b.transport._mesh.peers[0].queues.incoming is not None
    for host in (a, b):
        host.transport.abort()
    a, b = hosts(2, tcp=True)
    a.transport.send(1, b"head", torch.ones(SMALL))
    b.wait(lambda: len(b.frames(0)) == 1)
    assert b.transport._mesh.peers[0].queues.incoming is None


def test_low_traffic_peer_is_offered_no_queue(hosts) -> None:
    a, b = hosts(2, terse=(0,))
    for host, to in ((a, 1), (b, 0)):
        host.transport.send(to, b"a word")
    a.wait(lambda: len(a.frames(1)) == 1)
    b.wait(lambda: len(b.frames(0)) == 1)
    assert a.transport._mesh.peers[1].queues.incoming is not None
    assert b.transport._mesh.peers[0].queues.incoming is None


def test_no_queue_is_offered_if_it_would_exceed_the_frame_size_limit(hosts) -> None:
    a, b = hosts(2, max_frame_bytes=COPIED)
    a.transport.send(1, b"head", torch.ones(SMALL))
    b.wait(lambda: len(b.frames(0)) == 1)
    assert b.transport._mesh.peers[0].queues.incoming is None
    with pytest.raises(ValueError, match="exceeds the limit of"):
        a.transport.send(1, b"head", torch.zeros(COPIED // 4))


def test_frames_use_the_socket_if_no_queue_can_be_created(hosts, monkeypatch) -> None:
    a, b = hosts(2)

    def none_left(*_: object) -> int:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(queues, "sealed_file", none_left)
    send_numbers(a, 1, range(3))
    b.wait(lambda: len(b.frames(0)) == 3)
    assert b.transport._mesh.peers[0].queues.incoming is None


def test_sender_that_is_out_of_file_descriptors_uses_the_socket(hosts, monkeypatch) -> None:
    a, b = hosts(2)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    make = queues.sealed_file

    def the_last(name: str, size: int) -> int:
        """Create the queue's file, and leave no free descriptor for the sender to receive it."""
        made = make(name, size)
        resource.setrlimit(resource.RLIMIT_NOFILE, (made, limits[1]))
        return made

    monkeypatch.setattr(queues, "sealed_file", the_last)
    gc.collect()  # Otherwise, garbage from earlier tests could free descriptors mid-test.
    try:
        send_numbers(a, 1, range(3))
        b.wait(lambda: len(b.frames(0)) == 3)
        b.transport.send(0, b"an answer")
        a.wait(lambda: a.frames(1) == [b"an answer"])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert b.transport._mesh.peers[0].queues.incoming is not None
    assert not sends_on_queue(a, 1)
    send_numbers(a, 1, range(3, 6))
    b.wait(lambda: len(b.frames(0)) == 6)
    assert numbers(b, 0) == [*range(6)]


@pytest.mark.slow
def test_frames_use_the_socket_without_the_c_extension(tmp_path: Path) -> None:
    script = """
import importlib.util, sys, threading
sys.path.insert(0, sys.argv[2])
found = importlib.util.find_spec
importlib.util.find_spec = lambda name: None if name.endswith("_queues") else found(name)
sys.modules["offbeat.tensors._vectors"] = None
import torch
import offbeat
from offbeat.methods import DPSGD
from offbeat.real.transport.shm import queues
from tests.real.transport.shm.test_queues import Host, numbers, send_numbers
assert not queues.AVAILABLE
a, b = (Host(k, f"unix:{sys.argv[1]}/{k}") for k in (0, 1))
addresses = {0: a.transport.address, 1: b.transport.address}
other = threading.Thread(target=b.transport.connect, args=(addresses, 30.0))
other.start()
a.transport.connect(addresses, 30.0)
other.join()
send_numbers(a, 1, range(20))
b.wait(lambda: numbers(b, 0) == [*range(20)])
a.transport.close()
b.transport.close()
run = offbeat.simulate(DPSGD(), offbeat.problems.Digits(), budget=offbeat.Budget(samples=1000))
assert run.error is None
"""
    command = [sys.executable, "-c", script, str(tmp_path), str(Path(__file__).parents[4])]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def queues_mapped() -> int:
    return Path("/proc/self/maps").read_text().count("offbeat-queue")


def test_queues_leak_no_mappings_or_descriptors(hosts) -> None:
    a, b = hosts(2)
    gc.collect()
    files, before = len(os.listdir("/proc/self/fd")), queues_mapped()
    open_queue(a, 1)
    open_queue(b, 0)
    assert queues_mapped() == before + 4
    assert len(os.listdir("/proc/self/fd")) == files
    a.transport.abort()
    b.wait(lambda: b.lost() == [(0, False)])
    b.transport.abort()
    assert queues_mapped() == before


# Invalid queues and frames


def test_invalid_queue_descriptor_is_rejected_and_closed(monkeypatch) -> None:
    for fd in (
        sealed_file("too small", 4096),
        linux.memfd_create("unsealed"),
        os.open("/dev/null", os.O_RDWR),
    ):
        with pytest.raises(FrameError, match="invalid shared-memory queue"):
            QueuePair().accept(fd)
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(fd)
    pair, file = QueuePair(), QueueFile()
    pair.accept(os.dup(file.fd))
    with pytest.raises(FrameError, match="invalid shared-memory queue"):
        pair.accept(os.dup(file.fd))
    # A process without the C extension ignores the offer.
    monkeypatch.setattr(queues, "AVAILABLE", False)
    other = QueuePair()
    other.accept(os.dup(file.fd))
    assert other.outgoing is None


@pytest.mark.parametrize("run", ["unix"], indirect=True)
def test_peer_that_offers_a_queue_without_a_descriptor_is_dropped(run) -> None:
    with member(run[0]) as inside:
        inside.sendall(header(Kind.QUEUE, 7, 0))
        run[0].wait(lambda: run[0].lost() == [(7, False)])
    assert "without its file descriptor" in str(run[0].errors[0])


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.integers(0, 2**32 - 1), st.integers(1, 64), st.booleans())
def test_corrupted_queue_yields_a_bounded_frame_or_an_error(
    seed: int, count: int, whole: bool
) -> None:
    pair = QueuePair()
    file = pair.offer()
    writer = queues.FrameQueue(file.fd)
    for _ in range(3):
        assert writer.write([b"frame" * 100, b"part"], 0)
    scribbled = random.Random(seed)
    for _ in range(count):
        size = 4096 if whole else 256
        os.pwrite(
            file.fd, scribbled.randbytes(scribbled.choice([1, 4, 8])), scribbled.randrange(size)
        )
    with contextlib.suppress(FrameError):
        for _ in range(10):
            for part in pair.take() or ():
                assert part.nbytes <= queues.MAX_FRAME_BYTES
                part[:] = bytes(part)


def test_invalid_frame_in_a_queue_ends_the_connection(hosts, monkeypatch) -> None:
    a, b = hosts(2)
    open_queue(a, 1)
    b.wait(lambda: len(b.frames(0)) == 1)

    def take(pair: QueuePair) -> None:
        raise FrameError("invalid frame in shared memory")

    monkeypatch.setattr(QueuePair, "take", take)
    send_numbers(a, 1, range(1))
    b.wait(lambda: b.lost() == [(0, False)])
    assert "dropped the connection to process 0: invalid frame in shared" in str(b.errors[0])
