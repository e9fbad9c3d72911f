"""Fixtures with connected transports."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from offbeat.real.transport import acceptor, egress, mesh, peer, reactor, stream
from offbeat.system.platforms import is_linux
from tests.support.hosts import STRIPED, Clock, Host, connect_all


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch) -> Iterator[Callable[..., list[Host]]]:
    """Yield a factory for meshes of hosts over Unix sockets or TCP, and abort them afterwards."""
    made: list[Host] = []

    def make(count: int, *, tcp: bool = False, connect: bool = True, **options) -> list[Host]:
        if tcp == STRIPED:
            monkeypatch.setenv("OFFBEAT_STREAMS", "3")
        new: list[Host] = []
        for i in range(count):
            listen = f"unix:{tmp_path}/{i}.sock" if is_linux() and not tcp else "tcp:127.0.0.1:0"
            new.append(Host(i, listen, **options))
            made.append(new[-1])
        if connect:
            connect_all(new)
        return new

    yield make
    for host in made:
        host.transport.abort()


@pytest.fixture(params=[pytest.param("unix", marks=pytest.mark.linux), "tcp"])
def run(request: pytest.FixtureRequest, hosts) -> Iterator[list[Host]]:
    """Two connected hosts, which must still work after the test."""
    pair = hosts(2, tcp=request.param == "tcp", tick=0.01)
    yield pair
    for i, host in enumerate(pair):
        assert host.transport.send(1 - i, b"undisturbed")
    for i, host in enumerate(pair):
        host.wait(lambda h=host, i=i: b"undisturbed" in h.frames(1 - i))
        assert 1 - i not in dict(host.lost())


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Freeze the clock of all transports."""
    clock = Clock(time.monotonic())
    for module in (acceptor, egress, mesh, peer, reactor, stream):
        monkeypatch.setattr(module, "time", clock)
    return clock
