"""The network namespace harness: connectivity, bandwidth limits, disconnection and cleanup."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.namespaces import (
    SUBNET,
    Network,
    NetworkHost,
    left_over,
    remove_leftovers,
    skip_reason,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())),
]

ECHO = """
import socket, sys
with socket.create_server((sys.argv[1], 0)) as server:
    print(server.getsockname()[1], flush=True)
    connection, _ = server.accept()
    with connection:
        while data := connection.recv(1 << 16):
            connection.sendall(data)
"""
ASK = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as connection:
    for number, patience in enumerate(sys.stdin):
        connection.settimeout(float(patience))
        connection.sendall(bytes([number]))
        try:
            # Answers that came too late for the questions before are passed over.
            while (got := connection.recv(1)) not in (b"", bytes([number])):
                pass
            print("answer" if got else "end", flush=True)
        except TimeoutError:
            print("silence", flush=True)
"""
SINK = """
import socket, sys, time
with socket.create_server((sys.argv[1], 0)) as server:
    print(server.getsockname()[1], flush=True)
    connection, _ = server.accept()
    with connection:
        total, began = 0, time.monotonic()
        while data := connection.recv(1 << 20):
            total += len(data)
        print(8 * total / (time.monotonic() - began), flush=True)
"""
POUR = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as connection:
    connection.sendall(bytes(int(sys.argv[3])))
"""
KILLED = """
import sys
sys.path.insert(0, sys.argv[1])
from tests.support.namespaces import Network
network = Network(hosts=2)
network.hosts[0].start(["sleep", "1000"])
print("made", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def hosts() -> Iterator[list[NetworkHost]]:
    with Network(hosts=2, rate="100mbit") as network:
        yield network.hosts
    assert left_over() == []


def python(program: str, *arguments: object) -> list[str]:
    return [sys.executable, "-c", program, *map(str, arguments)]


def said(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@contextlib.contextmanager
def conversation(one: NetworkHost, other: NetworkHost) -> Iterator[subprocess.Popen[str]]:
    """Yield a client on `other` that pings an echo server on `one` for each timeout it is given."""
    with (
        one.start(python(ECHO, one.address), stderr=None) as server,
        other.start(
            python(ASK, one.address, said(server)), stdin=subprocess.PIPE, stderr=None
        ) as client,
    ):
        yield client


def ask(client: subprocess.Popen[str], patience: float) -> str:
    assert client.stdin is not None
    client.stdin.write(f"{patience}\n")
    client.stdin.flush()
    return said(client)


def test_disconnecting_a_host_delays_traffic_but_keeps_the_connection(hosts: list[NetworkHost]):
    one, other = hosts
    with conversation(one, other) as client:
        assert ask(client, 60) == "answer"
        one.down()
        assert ask(client, 0.3) == "silence"
        one.up()
        assert ask(client, 60) == "answer"
        other.down()
        assert ask(client, 0.3) == "silence"
        other.up()
        assert ask(client, 60) == "answer"


def rate_above(least: float, hosts: list[NetworkHost], size: int) -> float:
    """Return the first measured bit rate above `least`. A busy machine can slow some attempts."""
    (one, other), rates = hosts, list[float]()
    while not rates or rates[-1] <= least:
        assert len(rates) < 20, rates
        with one.start(python(SINK, one.address), stderr=None) as server:
            other.run(python(POUR, one.address, said(server), size))
            rates.append(float(said(server)))
    return rates[-1]


def test_link_is_limited_to_the_configured_bandwidth(hosts: list[NetworkHost]):
    # Allow for headers and the first burst.
    assert 40e6 < rate_above(40e6, hosts, 4_000_000) < 110e6


def test_link_without_a_bandwidth_limit_is_fast():
    with Network(hosts=2) as network:
        assert rate_above(200e6, network.hosts, 40_000_000) > 200e6


def test_configured_delay_applies_in_both_directions():
    if (reason := skip_reason(delay=True)) is not None:
        pytest.skip(reason)
    with Network(hosts=2, delay="40ms") as network:
        one, other = network.hosts
        with conversation(one, other) as client:
            assert ask(client, 60) == "answer"
            assert ask(client, 0.05) == "silence"


def test_hosts_see_each_other_and_nothing_else(hosts: list[NetworkHost]):
    links = hosts[0].run(["ip", "-brief", "link"]).stdout.splitlines()
    assert [link.split()[0].partition("@")[0] for link in links] == ["lo", "eth0"]
    ping = "import socket, sys; socket.create_connection((sys.argv[1], 9), timeout=60)"
    # The other host refuses because nothing listens there, and no route leads elsewhere.
    assert "ConnectionRefused" in hosts[0].run(python(ping, hosts[1].address), check=False).stderr
    routes = hosts[0].run(["ip", "route"]).stdout.splitlines()
    assert [route.split()[0] for route in routes] == [f"{SUBNET}.0/24"]


def test_closing_the_network_kills_its_processes():
    with Network(hosts=1) as network:
        sleeper = network.hosts[0].start(["sleep", "1000"])
    with sleeper:
        assert sleeper.wait(timeout=60) == -9
    assert left_over() == []


def test_a_network_is_removed_when_the_test_fails():
    with pytest.raises(KeyError), Network(hosts=1):
        raise KeyError
    assert left_over() == []


def test_remove_leftovers_cleans_up_after_a_killed_test():
    here = Path(__file__).parents[2]
    pipe = subprocess.PIPE
    with subprocess.Popen(python(KILLED, here), stdin=pipe, stdout=pipe, text=True) as killed:
        assert said(killed) == "made"
        killed.kill()
    assert remains(killed.pid)
    remove_leftovers()
    assert not remains(killed.pid)


def test_remove_leftovers_keeps_the_network_of_a_live_process():
    with Network(hosts=1) as network:
        remove_leftovers()
        assert network.hosts[0].run(["true"]).returncode == 0


def remains(pid: int) -> list[Path]:
    return list(Path("/run/netns").glob(f"offbeat-{pid}-*"))
