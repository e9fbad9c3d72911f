"""The outbox delivers all queued bytes in order, however few the socket accepts per write."""

import errno
import os
import random
import socket
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from offbeat.real.transport.wire.framing import HEADER, Kind, header
from offbeat.real.transport.wire.send_queue import MAX_JOINED_BYTES, Outbox
from offbeat.system.platforms import is_linux


class Socket:
    """A fake socket that accepts a random number of bytes, or raises `BlockingIOError`."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self.taken = b""

    def sendmsg(self, views: Sequence[memoryview], ancillary: Sequence[object], flags: int) -> int:
        assert flags == (socket.MSG_NOSIGNAL if is_linux() else 0)
        assert not ancillary
        offered = b"".join(views)
        if self._random.random() < 0.3:
            raise BlockingIOError
        count = self._random.choice([len(offered), self._random.randint(1, len(offered))])
        self.taken += offered[:count]
        return count


@pytest.mark.parametrize("seed", range(20))
def test_outbox_writes_frames_intact_and_in_order(seed: int) -> None:
    drawn = random.Random(seed)
    sock, outbox = Socket(seed), Outbox(host=3)
    expected = b""
    for _ in range(50):
        sizes = [
            drawn.choice([0, 1, 100, MAX_JOINED_BYTES, 3 * MAX_JOINED_BYTES])
            for _ in range(drawn.randint(0, 3))
        ]
        content = [drawn.randbytes(size) for size in sizes]
        expected += header(Kind.DATA, 3, sum(sizes)) + b"".join(content)
        before = len(sock.taken)
        how = drawn.choice(["append", "send", "send", "write"])
        if how == "send":
            assert outbox.send(sock, Kind.DATA, content) == len(sock.taken) - before
        else:
            outbox.append(Kind.DATA, content)
            if how == "write":
                assert outbox.write(sock) == len(sock.taken) - before
        assert outbox.nbytes == len(expected) - len(sock.taken)
        assert bool(outbox) == (outbox.nbytes > 0)
    while outbox:
        outbox.write(sock)
    assert sock.taken == expected
    assert outbox.nbytes == 0


def test_frame_that_the_socket_accepts_immediately_is_not_queued() -> None:
    class Taker:
        def sendmsg(self, views, ancillary, flags) -> int:
            return sum(map(len, views))

    outbox = Outbox(host=0)
    assert outbox.send(Taker(), Kind.HEARTBEAT, ()) == HEADER.size
    assert not outbox


@pytest.mark.linux
def test_outbox_stalls_while_too_many_descriptors_are_in_flight(tmp_path: Path) -> None:
    class Lender:
        refusals = 2
        taken = 0

        def sendmsg(self, views, ancillary, flags) -> int:
            if ancillary and self.refusals:
                self.refusals -= 1
                raise OSError(errno.ETOOMANYREFS, os.strerror(errno.ETOOMANYREFS))
            self.taken += sum(map(len, views))
            return sum(map(len, views))

    with (tmp_path / "lane").open("w") as file:
        outbox, sock = Outbox(host=0), Lender()
        outbox.append(Kind.DATA, [b"before"])
        outbox.append_file(Kind.QUEUE, SimpleNamespace(fd=file.fileno()))
        everything = outbox.nbytes
        for written, stalled in ((HEADER.size + 6, True), (0, True), (HEADER.size, False)):
            assert outbox.write(sock) == written
            assert outbox.stalled == stalled
    assert sock.taken == everything
