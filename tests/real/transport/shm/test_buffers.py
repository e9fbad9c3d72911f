"""Payloads in shared memory: zero-copy reads, copy-on-write, buffer reuse and cleanup."""

import ctypes
import errno
import fcntl
import gc
import os
import random
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import torch

from offbeat.real.transport.peer import MAX_DEFERRED_BYTES
from offbeat.real.transport.shm.buffers import (
    MIN_BUFFER_SIZE,
    MIN_SHARED_BYTES,
    SEALS,
    Pool,
    buffer_size,
)
from offbeat.real.transport.shm.contiguous import PAGE
from offbeat.real.transport.shm.mappings import MAX_DEFERRED_RESETS, MAX_PEER_BUFFERS, Mappings
from offbeat.real.transport.stream import Stream
from offbeat.real.transport.transport import Transport
from offbeat.real.transport.wire.framing import FrameError, Kind
from offbeat.system import linux
from offbeat.system.forks import start_fork_server
from tests.support.hosts import PATIENCE, SECRET, Host, held, settle, wait_until
from tests.support.pools import total_bytes
from tests.support.shared_buffers import LARGE, mapped
from tests.support.shared_buffers import hosts as hosts


def buffers_mapped() -> int:
    gc.collect()
    return Path("/proc/self/maps").read_text().count("memfd:offbeat")


def test_received_and_local_tensors_are_concatenated_without_a_copy(hosts) -> None:
    a, b = hosts(2)
    half = 64 * PAGE // 4  # the number of floats in 64 pages
    sent = a.pool.tensor(half, torch.float32)
    sent.copy_(torch.arange(half))
    a.transport.send(1, sent)
    (received,) = b.take(1)
    own = b.pool.tensor(half, torch.float32)
    own.copy_(torch.arange(half, 2 * half))
    whole = b.transport.concatenate([received, own])
    assert whole is not None
    assert torch.equal(whole, torch.arange(2 * half, dtype=torch.float32))
    assert "memfd:offbeat" in mapped(whole)
    # A tensor in ordinary memory cannot be concatenated this way.
    assert b.transport.concatenate([received, torch.zeros(half)]) is None
    # The loan lasts until the result is collected, even after the payload itself is deleted.
    del received
    gc.collect()
    settle(a.transport, b.transport)
    assert len(a.pool._loans) == 1
    assert torch.equal(whole[:half], sent)
    del whole
    gc.collect()
    given_back(a)


def test_all_receivers_read_a_pool_tensor_without_a_copy(hosts) -> None:
    a, b, c = hosts(3)
    sent = a.pool.tensor(LARGE, torch.float32)
    sent.copy_(torch.arange(LARGE))
    taken = total_bytes(a.pool)
    a.transport.send(1, sent)
    a.transport.send(2, sent[1000:])
    ((at_b,), (at_c,)) = b.take(1), c.take(1)
    assert torch.equal(at_b, sent)
    assert torch.equal(at_c, sent[1000:])
    assert total_bytes(a.pool) == taken
    assert total_bytes(b.pool) == total_bytes(c.pool) == 0
    # The pages are shared: the receivers see a write by the sender, which is normally forbidden.
    sent[2000] = -1
    assert at_b[2000] == at_c[1000] == -1


def test_writes_by_a_receiver_stay_private(hosts) -> None:
    a, b, c = hosts(3)
    sent = a.pool.tensor(LARGE, torch.float32)
    sent.fill_(1)
    for to in (1, 1, 2):
        a.transport.send(to, sent)
    (first, second), (third,) = b.take(2), c.take(1)
    first.fill_(5)
    assert {float(x.sum()) for x in (sent, second, third)} == {LARGE}
    del first, second, third
    # Writes do not reappear when the mapping is reused, even if they bypassed torch.
    settle(b.transport, c.transport, a.transport)
    a.transport.send(1, sent)
    (again,) = b.take(1)
    assert again.sum() == LARGE
    again.numpy()[7] = 9
    del again
    settle(b.transport, a.transport)
    a.transport.send(1, sent)
    assert b.take(1)[0][7] == 1


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.bool])
def test_tensors_outside_the_pool_are_sent_by_value(hosts, tcp: bool, dtype: torch.dtype) -> None:
    a, b = hosts(2, tcp=tcp, keeps_tensors=False)
    generator = torch.Generator().manual_seed(0)
    for count in (0, 1, 100, LARGE):
        sent = (torch.randn(count, generator=generator) * 3).to(dtype).view(1, -1)
        raw = sent.view(-1).view(torch.uint8).numpy().tobytes()
        b.events.clear()
        a.transport.send(1, sent)
        sent.fill_(0)
        b.wait(lambda: bool(b.events))
        assert b.frames(0) == [raw]
    assert a.transport.changed_after_send() is None


@pytest.mark.parametrize("tcp", [False, True])
def test_pool_stays_small_over_many_sends_by_reusing_buffers(hosts, tcp: bool) -> None:
    a, b = hosts(2, tcp=tcp)
    for k in range(50):
        made = a.pool.tensor(LARGE, torch.float32)
        made.fill_(k)
        a.transport.send(1, made)
        a.transport.send(1, torch.full((LARGE,), 1000.0 + k))
        del made
        one, two = b.take(2)
        assert (one == k).all()
        assert (two == 1000 + k).all()
        del one, two
        settle(b.transport, a.transport)
    for host in (a, b):
        assert total_bytes(host.pool) <= 4 * buffer_size(4 * LARGE)


def test_buffer_is_reused_only_after_its_last_reader_releases_it(hosts) -> None:
    a, b, c = hosts(3)
    sent = a.pool.tensor(LARGE, torch.float32)
    sent.fill_(3)
    address = sent.data_ptr()
    a.transport.send(1, sent)
    a.transport.send(2, sent)
    del sent
    kept, others = b.take(1), c.take(1)
    part = kept[0][5:10]
    del kept, others
    settle(b.transport, c.transport, a.transport)
    assert a.pool.tensor(LARGE, torch.float32).data_ptr() != address
    assert part.tolist() == [3] * 5
    del part
    settle(b.transport, a.transport)
    found = [a.pool.tensor(LARGE, torch.float32) for _ in range(2)]
    assert address in [tensor.data_ptr() for tensor in found]


def test_reply_frame_carries_the_release_of_a_buffer(hosts, monkeypatch) -> None:
    a, b = hosts(2)
    pushed = kinds_pushed(monkeypatch)

    def answer(source: int, parts: list[memoryview]) -> None:
        parts.clear()
        b.transport.send(0, torch.ones(LARGE))

    monkeypatch.setattr(b.transport._mesh, "_on_frame", answer)
    a.transport.send(1, torch.ones(LARGE))
    kept = a.take(1)
    assert not a.pool._loans
    # With no further data frames, the release needs a frame of its own.
    del kept
    given_back(b)
    assert pushed == [Kind.RELEASE]


def test_payload_dropped_inside_serve_is_released_immediately(hosts) -> None:
    """This holds after the last event that `serve` handles, without waiting for a tick."""
    a, b = hosts(2, tick=3600.0)
    a.transport.send(1, torch.ones(LARGE))

    def dropped() -> bool:
        if not b.received:
            return False
        b.received.clear()
        return True

    assert b.transport.serve(dropped)
    given_back(a)


def test_release_of_one_small_buffer_waits_for_the_next_frame_or_tick(
    hosts, clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    pushed = kinds_pushed(monkeypatch)
    a, b = hosts(2)
    small = MIN_SHARED_BYTES // 4
    a.transport.send(1, torch.ones(small))
    del b.take(1)[:]
    settle(b.transport, a.transport)
    assert len(a.pool._loans) == 1
    b.transport.send(0, torch.ones(1))
    a.take(1)
    assert not a.pool._loans
    assert not pushed
    # Two releases are sent immediately.
    a.transport.send(1, torch.ones(small))
    a.transport.send(1, torch.ones(small))
    del b.take(2)[:]
    given_back(a)
    assert pushed == [Kind.RELEASE]
    # A single release waits until the next tick at most.
    a.transport.send(1, torch.ones(small))
    del b.take(1)[:]
    settle(b.transport, a.transport)
    assert len(a.pool._loans) == 1
    clock.advance(0.2, b)
    given_back(a)


def kinds_pushed(monkeypatch: pytest.MonkeyPatch) -> list[Kind]:
    """Return a list that records the kind of each control frame sent from now on."""
    pushed: list[Kind] = []
    push = Stream.push

    def noted(stream: Stream, kind: Kind, content: Sequence[bytes | memoryview] = ()) -> bool:
        pushed.append(kind)
        return push(stream, kind, content)

    monkeypatch.setattr(Stream, "push", noted)
    return pushed


def given_back(owner: Host) -> None:
    """Wait until all of the owner's loans have been released."""
    wait_until(lambda: not owner.pool._loans)


def test_buffer_lent_to_a_lost_peer_is_not_overwritten(hosts) -> None:
    a, b = hosts(2)
    sent = a.pool.tensor(LARGE, torch.float32)
    sent.fill_(3)
    a.transport.send(1, sent)
    (kept,) = b.take(1)
    b.transport.abort()
    a.wait(lambda: a.lost() == [(1, False)])
    del sent
    for _ in range(3):
        a.pool.tensor(LARGE, torch.float32).fill_(9)
    assert (kept == 3).all()


def test_tensors_stay_valid_after_their_transport_closes(hosts) -> None:
    a, b = hosts(2)
    own = a.pool.tensor(LARGE, torch.float32).fill_(2)
    a.transport.send(1, own)
    (received,) = b.take(1)
    a.transport.close()
    b.transport.close()
    assert own.sum() == received.sum() == 2 * LARGE
    assert a.pool.tensor(LARGE, torch.float32).fill_(1).sum() == LARGE


@pytest.mark.parametrize("tcp", [False, True])
def test_modifying_a_tensor_after_sending_it_is_detected(hosts, tcp: bool) -> None:
    a, b = hosts(2, tcp=tcp)
    gate = held(b)
    sent = a.pool.tensor(20 * LARGE, torch.float32).fill_(1)
    sent.add_(1)
    a.transport.send(1, sent[LARGE:])
    assert a.transport.changed_after_send() is None
    sent[:5].zero_()
    told = a.transport.changed_after_send()
    assert told is not None
    assert f"a tensor of shape ({20 * LARGE},) was changed after it was sent to process 1" in told
    gate.set()
    b.take(1)
    settle(b.transport, a.transport)
    # The tensor may be modified once its receiver has released it.
    assert a.transport.changed_after_send() is None


def test_inference_mode_tensors_can_be_sent(hosts) -> None:
    a, b = hosts(2)
    with torch.inference_mode():
        a.transport.send(1, a.pool.tensor(LARGE, torch.float32).fill_(2))
    assert (b.take(1)[0] == 2).all()
    assert a.transport.changed_after_send() is None


def test_burst_of_tensors_arrives_intact_and_in_order(hosts) -> None:
    a, b = hosts(2)
    rng = random.Random(3)
    sizes = [rng.choice([10, 9000, 20_000, 40_000]) for _ in range(3 * MAX_PEER_BUFFERS)]
    for k, size in enumerate(sizes):
        made = a.pool.tensor(size, torch.float32) if k % 2 else torch.empty(size)
        assert a.transport.send(1, made.fill_(k))
    received = b.take(len(sizes))
    assert [x.numel() for x in received] == sizes
    assert all((x == k).all() for k, x in enumerate(received))
    assert a.errors == b.errors == []


def test_sender_stays_within_the_buffer_limit_of_its_peer(hosts) -> None:
    a, b = hosts(2)
    made = [a.pool.tensor(LARGE, torch.float32).fill_(k) for k in range(MAX_PEER_BUFFERS + 7)]
    assert a.transport.send(1, made[0])
    for first, second in zip(made[1::2], made[2::2], strict=True):
        assert a.transport.send(1, first, second)
    b.wait(lambda: len(b.received) == 1 + len(made) // 2)
    assert a.errors == b.errors == a.lost() == b.lost() == []


def test_other_peers_unmap_a_buffer_that_was_lent_to_a_lost_peer(hosts) -> None:
    a, b, c = hosts(3)
    sent = a.pool.tensor(LARGE, torch.float32).fill_(1)
    for other in (1, 2):
        a.transport.send(other, sent)
    c.wait(lambda: len(c.received) == 1)  # c keeps the tensor until it aborts.
    del sent, b.take(1)[:]
    mappings = b.transport._mesh.peers[0].mappings
    assert len(mappings._buffers) == 1
    c.transport.abort()
    a.wait(lambda: a.lost() == [(2, False)])
    settle(b.transport, a.transport)
    a.pool.tensor(LARGE, torch.float32)  # Allocating makes the pool process collected tensors.
    wait_until(lambda: not (mappings._buffers or mappings._bytes))
    assert not a.transport._mesh.peers[1]._known


def test_released_mapping_is_reset_for_reuse_when_the_receiver_is_idle(hosts) -> None:
    a, b = hosts(2)
    a.transport.send(1, torch.ones(MIN_SHARED_BYTES // 4))
    del b.take(1)[:]
    settle(b.transport)
    mappings = b.transport._mesh.peers[0].mappings
    (buffer,) = mappings._buffers.values()
    wait_until(lambda: buffer.idle)
    assert not mappings._released


@pytest.mark.parametrize(
    "count", [MIN_SHARED_BYTES // 4, 2 * MAX_DEFERRED_BYTES // 4], ids=["small", "large"]
)
def test_modified_mappings_are_reset_even_if_the_receiver_is_never_idle(
    hosts, clock, count: int
) -> None:
    a, b = hosts(2)
    for host in (a, b):
        host.transport._mesh.reactor._on_idle = lambda: None
    sent = a.pool.tensor(count, torch.float32).fill_(1)
    for _ in range(20):  # This creates 20 mappings of the buffer.
        a.transport.send(1, sent)
    del b.take(20)[:]
    settle(b.transport, a.transport)
    mappings = b.transport._mesh.peers[0].mappings
    for _ in range(10):
        a.transport.send(1, sent)
        b.take(1)[0].add_(1)
        b.transport.send(0, torch.ones(1))  # This frame carries the release.
        a.take(1)
        settle(b.transport, a.transport)
        assert len(mappings._released) <= MAX_DEFERRED_RESETS + 1
    if count * 4 > MAX_DEFERRED_BYTES:
        assert not mappings._released


def descriptors() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


def test_closing_leaks_no_file_descriptors(hosts) -> None:
    before = descriptors()
    a, b = hosts(2)
    for size in (LARGE, 2 * LARGE):
        a.transport.send(1, torch.ones(size))
        a.transport.send(1, a.pool.tensor(size, torch.float32))
    b.take(4)
    a.transport.close()
    b.transport.close()
    assert descriptors() == before


@pytest.mark.slow
def test_dropping_the_payload_of_a_lost_peer_closes_its_descriptors(hosts) -> None:
    a, b = hosts(2)
    a.transport.send(1, torch.ones(LARGE))
    (kept,) = b.take(1)
    a.transport.abort()
    b.wait(lambda: b.lost() == [(0, False)])
    settle(b.transport)
    before = descriptors()
    del kept
    settle(b.transport)
    assert descriptors() == before - 2, "the slot's and its mapping's are closed, none is opened"


def files_shared() -> set[str]:
    """Return the names in /dev/shm, except semaphores, which other programs create and remove."""
    return {name for name in os.listdir("/dev/shm") if not name.startswith("sem.")}


def _sender(listen: str, other: str) -> None:
    """Lend a tensor, then wait to be killed. Runs in a child process."""
    transport = Transport(0, listen, SECRET, lambda *_: None, lambda *_: None)
    transport.connect({1: other}, PATIENCE)
    transport.send(1, transport.pool.tensor(LARGE, torch.float32).fill_(4))
    signal.pause()


def test_payload_of_a_killed_sender_stays_readable_and_leaks_nothing(hosts, tmp_path) -> None:
    shared, before = files_shared(), buffers_mapped()
    receiver = Host(1, f"unix:{tmp_path}/1", keeps_tensors=True)
    process = start_fork_server().Process(
        target=_sender, args=(f"unix:{tmp_path}/0", receiver.transport.address)
    )
    process.start()
    try:
        (received,) = receiver.take(1)
        assert process.pid is not None
        os.kill(process.pid, signal.SIGKILL)
        receiver.wait(lambda: receiver.lost() == [(0, False)])
        assert "memfd:offbeat" in mapped(received)
        assert received.sum() == 4 * LARGE
        del received
        # The transport thread drops its last reference shortly after it reports the loss.
        wait_until(lambda: buffers_mapped() == before)
        assert files_shared() == shared
    finally:
        process.kill()
        process.join(PATIENCE)
        process.close()
        receiver.transport.abort()


@pytest.mark.parametrize("tcp", [False, True])
def test_payloads_use_the_socket_if_no_buffer_can_be_allocated(
    hosts, tcp: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(name: str) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    a, b = hosts(2, tcp=tcp)
    monkeypatch.setattr(linux, "memfd_create", refuse)
    made = a.pool.tensor(LARGE, torch.float32).fill_(6)
    a.transport.send(1, made)
    a.transport.send(1, torch.full((LARGE,), 7.0))
    one, two = b.take(2)
    assert (one == 6).all()
    assert (two == 7).all()
    assert total_bytes(a.pool) == total_bytes(b.pool) == 0
    with pytest.raises(
        OSError, match=f"{MIN_BUFFER_SIZE} bytes of shared memory: Too many open files"
    ):
        a.pool.lend(torch.ones(10), host=1)


def sealed(size: int, seals: int = SEALS) -> int:
    fd = linux.memfd_create("test")
    os.ftruncate(fd, size)
    fcntl.fcntl(fd, linux.F_ADD_SEALS, seals)
    return fd


@pytest.mark.parametrize(
    ("make", "size"),
    [
        (lambda: sealed(MIN_BUFFER_SIZE), 2 * MIN_BUFFER_SIZE),
        (lambda: sealed(MIN_BUFFER_SIZE, linux.F_SEAL_GROW), MIN_BUFFER_SIZE),
        (lambda: sealed(0), 0),
        (lambda: os.open("/dev/null", os.O_RDWR), MIN_BUFFER_SIZE),
        (lambda: os.pipe()[0], MIN_BUFFER_SIZE),
    ],
    ids=["size", "unsealed", "empty", "file", "pipe"],
)
def test_invalid_buffer_descriptor_is_rejected_and_closed(
    make: Callable[[], int], size: int
) -> None:
    mappings, fd = Mappings(lambda token, length: None), make()
    with pytest.raises(FrameError, match=f"buffer 1 is not sealed memory of {size} bytes"):
        mappings.add(1, size, fd)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


def test_out_of_bounds_ranges_and_duplicate_buffers_are_rejected() -> None:
    mappings = Mappings(lambda token, length: None)
    mappings.add(1, MIN_BUFFER_SIZE, sealed(MIN_BUFFER_SIZE))
    for number, offset, length in [
        (2, 0, 1),
        (1, MIN_BUFFER_SIZE, 1),
        (1, 1, MIN_BUFFER_SIZE),
        (1, 0, 0),
    ]:
        with pytest.raises(
            FrameError, match=f"{number} does not contain {length} bytes at {offset}"
        ):
            mappings.view(number, 0, offset, length)
    with pytest.raises(FrameError, match="buffer 1 was announced twice"):
        mappings.add(1, MIN_BUFFER_SIZE, sealed(MIN_BUFFER_SIZE))
    mappings.close()


def test_buffers_beyond_the_limit_per_peer_are_rejected() -> None:
    mappings = Mappings(lambda token, length: None)
    for number in range(MAX_PEER_BUFFERS):
        mappings.add(number, MIN_BUFFER_SIZE, sealed(MIN_BUFFER_SIZE))
    with pytest.raises(FrameError, match=f"the limit of {MAX_PEER_BUFFERS}"):
        mappings.add(MAX_PEER_BUFFERS, MIN_BUFFER_SIZE, sealed(MIN_BUFFER_SIZE))
    mappings.close()


def test_only_the_borrower_can_release_a_loan_and_only_once() -> None:
    pool = Pool()
    loan = pool.lend(torch.ones(LARGE), host=3)
    assert not pool.release(loan.token, host=4)
    assert not pool.release(loan.token + 1, host=3)
    assert pool.release(loan.token, host=3)
    assert not pool.release(loan.token, host=3)


def test_buffer_sizes_are_page_aligned_and_waste_at_most_a_quarter() -> None:
    for size in (
        1,
        MIN_BUFFER_SIZE,
        MIN_BUFFER_SIZE + 1,
        100_000,
        5_000_000,
        1 << 27,
        (1 << 27) + 1,
    ):
        rounded = buffer_size(size)
        assert size <= rounded <= max(MIN_BUFFER_SIZE, 1.25 * size)
        assert rounded % os.sysconf("SC_PAGE_SIZE") == 0
        assert buffer_size(rounded) == rounded


def test_receive_buffer_uses_no_memory_until_it_is_written() -> None:
    pool = Pool()
    view = pool.buffer(1 << 30)
    address = ctypes.addressof(ctypes.c_char.from_buffer(view))
    line = mapped(torch.frombuffer(view, dtype=torch.uint8))
    smaps = Path("/proc/self/smaps").read_text()
    assert address % os.sysconf("SC_PAGE_SIZE") == 0
    assert "Rss:                   0 kB" in smaps[smaps.index(line) :].partition("Pss:")[0]
