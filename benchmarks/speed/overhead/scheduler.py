"""Per-step scheduler overhead and message round-trip latency.

The first part times one host, with its transport, journal and lock, whose worker gets precomputed
gradients. The second times two processes that exchange minimal messages.
"""

from __future__ import annotations

import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import torch

import offbeat
from benchmarks.common import ours
from benchmarks.common.figures import Part
from benchmarks.common.groups import Group, Place, Step
from benchmarks.common.workloads import RandomData
from offbeat.core.method import Method, ServerMethod
from offbeat.core.node import Node
from offbeat.methods import SGD
from offbeat.real.host.host import Host
from offbeat.schedule import Constant
from offbeat.tensors.parameters import Layout

STEPS = 5_000
DIMENSION = 2_410


@dataclass(frozen=True, kw_only=True)
class Idle(Method):
    """Requests gradients and discards them, so that only the scheduler takes time."""

    synchronous = False

    async def step(self, node: Node) -> None:
        await node.gradient()


@offbeat.message
class Ping:
    number: int


@offbeat.message
class Pong:
    number: int


@dataclass(frozen=True, kw_only=True)
class RoundTrip(ServerMethod):
    """The worker sends a number, and the server sends it back."""

    synchronous = False

    async def serve(self, node: Node) -> None:
        worker, ping = await node.recv(Ping)
        node.send(worker, Pong(ping.number))

    async def step(self, node: Node) -> None:
        node.send(node.server, Ping(node.round))
        await node.recv(Pong)


def measure(*, rounds: int, quick: bool) -> list[Part]:
    return [_steps(rounds, 100 if quick else STEPS), _round_trips(rounds, quick)]


def _steps(rounds: int, steps: int) -> Part:
    part = Part(name="scheduler", title="Step time of a real run, excluding the gradient, us")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        idle_host, idle = _stepping(Idle(), folder, folder, steps)
        bare_host, bare = _stepping(Idle(), folder, None, steps)
        sgd_host, sgd = _stepping(SGD(), folder, None, steps)
        parameter = torch.nn.Parameter(torch.zeros(DIMENSION))
        parameter.grad = torch.ones(DIMENSION)
        optimizer = torch.optim.SGD([parameter], lr=0.1)

        def plain() -> None:
            for _ in range(steps):
                optimizer.step()

        rows = {
            "step without gradient or optimizer, journal on": idle,
            "the same, journal off": bare,
            "step of SGD without gradient": sgd,
            "torch.optim.SGD.step alone": plain,
        }
        for action in rows.values():
            action()
        for _ in range(rounds):
            for what, action in rows.items():
                part.add(what, _microseconds(action, steps))
        for host in (idle_host, bare_host, sgd_host):
            host.finish()
            host.close()
    return part


def _microseconds(action: Callable[[], None], steps: int) -> float:
    began = time.perf_counter()
    action()
    return (time.perf_counter() - began) / steps * 1e6


def _stepping(
    method: Method, folder: Path, journals: Path | None, steps: int
) -> tuple[Host, Callable[[], None]]:
    host = Host(
        method,
        [0],
        0,
        listen=f"unix:{folder / type(method).__name__}-{journals is None}",
        secret=b"benchmark",
        may_compute=lambda node, request: True,
        on_failure=lambda error: None,
        journals=journals,
    )
    node = Node(
        rank=0,
        workers=range(1),
        servers=range(1, 1),
        parameters=torch.zeros(DIMENSION),
        layout=Layout(("x",), ((DIMENSION,),)),
        runtime=host,
        optimizer_factory=lambda named: torch.optim.SGD([p for _, p in named], lr=0.1),
        schedule=Constant(),
        batch_size=1,
        seed=0,
    )
    host.add(node)
    host.begin(time.monotonic_ns())
    gradient = torch.ones(DIMENSION)

    def run() -> None:
        for _ in range(steps):
            asked = host.serve_request()
            assert asked is not None
            host.fulfil(*asked, gradient, 0.0, host.elapsed)

    return host, run


def _round_trips(rounds: int, quick: bool) -> Part:
    part = Part(name="round trip", title="Round-trip latency between two processes, us")
    problem = RandomData(network="small_mlp", samples=64)
    with Group(unix_socket) as bare:
        for _ in range(rounds):
            times = bare.burst(100 if quick else 5_000)
            part.add("64 bytes over a Unix socket, blocking", 1e6 * statistics.median(times))
            run = ours.run_for(RoundTrip(), problem, workers=1, seconds=0.3 if quick else 1.0)
            trips = ours.message_seconds(run, Ping.__qualname__)
            part.add("a message and its answer", 1e6 * statistics.median(trips))
    return part


@contextmanager
def unix_socket(place: Place) -> Generator[Step]:
    """Yield a step in which two processes exchange 64 bytes over a plain Unix socket."""
    with socket.socket(socket.AF_UNIX) as own:
        address = str(place.folder / "socket")
        if place.rank == 0:
            own.bind(address)
            own.listen()
            peer = own.accept()[0]
        else:
            peer = own
            while True:
                try:
                    peer.connect(address)
                    break
                except FileNotFoundError, ConnectionRefusedError:
                    time.sleep(0.01)

        def ask() -> None:
            peer.sendall(bytes(64))
            peer.recv(64)

        def answer() -> None:
            peer.sendall(peer.recv(64))

        with peer:
            yield ask if place.rank == 0 else answer
