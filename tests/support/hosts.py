"""Connected transports in one process."""

import socket
import threading
import time
from collections.abc import Callable

import torch
from torch import Tensor

from offbeat.real.transport.transport import Transport
from offbeat.real.transport.wire.addresses import socket_address
from offbeat.real.transport.wire.handshake import dial

SECRET = b"the run's secret"
PATIENCE = 30.0
"""The timeout in seconds for every wait on a transport."""
STRIPED = "three streams"


class Host:
    """A transport that records its callbacks, and lets a test wait for them.

    Args:
        keeps_tensors: Keep each frame's first part in `received` instead of copying the frame to
            `events`. Its shared memory then stays borrowed until the test drops it.
    """

    def __init__(
        self,
        host: int,
        listen: str | list[str],
        secret: bytes = SECRET,
        *,
        keeps_tensors: bool = False,
        **options,
    ) -> None:
        self.changed = threading.Condition()
        self.events: list[tuple] = []
        self.received: list[Tensor] = []
        self.joined: list[int] = []
        self.errors: list[BaseException] = []
        self.transport = Transport(
            host,
            listen,
            secret,
            self._keep if keeps_tensors else self._on_frame,
            self._on_lost,
            on_error=self._on_error,
            on_joined=self._on_joined,
            **options,
        )
        self.pool = self.transport.pool

    def _note(self, where: list, what) -> None:
        with self.changed:
            where.append(what)
            self.changed.notify_all()

    def _on_frame(self, source: int, parts: list[memoryview]) -> None:
        self._note(self.events, ("frame", source, b"".join(parts)))

    def _keep(self, source: int, parts: list[memoryview]) -> None:
        self._note(self.received, torch.frombuffer(parts[0], dtype=torch.float32))

    def _on_joined(self, host: int) -> None:
        self._note(self.joined, host)

    def _on_lost(self, host: int, graceful: bool) -> None:
        self._note(self.events, ("lost", host, graceful))

    def _on_error(self, error: BaseException) -> None:
        self._note(self.errors, error)

    def wait(self, condition: Callable[[], bool], timeout: float = PATIENCE) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, timeout), self.summary()

    def take(self, count: int) -> list[Tensor]:
        """Wait for `count` tensors, and remove all from `received`."""
        self.wait(lambda: len(self.received) >= count)
        taken, self.received[:] = list(self.received), []
        return taken

    def frames(self, source: int) -> list[bytes]:
        return [e[2] for e in self.events if e[:2] == ("frame", source)]

    def lost(self) -> list[tuple[int, bool]]:
        return [e[1:] for e in self.events if e[0] == "lost"]

    def summary(self) -> str:
        return f"{[e[:2] for e in self.events[-5:]]} of {len(self.events)}, errors {self.errors}"


def addresses(hosts: list[Host]) -> dict[int, str]:
    return {h.transport.host: h.transport.address for h in hosts}


def connect_all(hosts: list[Host]) -> None:
    join_all([lambda h=h: h.transport.connect(addresses(hosts), PATIENCE) for h in hosts])


def raw_socket(host: Host) -> socket.socket:
    """Connect to a host without authenticating."""
    family, target = socket_address(host.transport.address)
    sock = socket.socket(family)
    sock.settimeout(PATIENCE)
    sock.connect(target)
    return sock


def member(host: Host, number: int = 7) -> socket.socket:
    """Connect to a host and authenticate as process `number`. The test then writes raw frames."""
    address = host.transport.address
    return dial(address, host=number, to=host.transport.host, secret=SECRET, timeout=PATIENCE)


def settle(*transports: Transport) -> None:
    """Run the transports' event loops until they have handled each other's pending events."""
    for _ in range(3):
        for transport in transports:
            done = threading.Event()
            assert transport.call_soon(done.set)
            assert done.wait(PATIENCE)


def wait_until(condition: Callable[[], object], timeout: float = 100.0) -> None:
    """Poll for a state that no callback reports. The timeout allows for starting processes."""
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        assert waited < timeout, f"the condition is still false after {timeout:g} s"
        time.sleep(min(0.02, 0.001 + waited / 10))


class Clock:
    """Replaces the `time` module. It moves only when the test moves it."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def monotonic(self) -> float:
        return self.now

    def advance(self, seconds: float, host: Host) -> None:
        """Let `host` handle its pending events, then move the clock and let it tick."""
        settle(host.transport)
        self.now += seconds
        settle(host.transport)


def held(*hosts: Host) -> threading.Event:
    """Block the hosts' transport threads until the returned event is set."""
    gate = threading.Event()
    for host in hosts:
        begun = threading.Event()
        host.transport.call_soon(lambda begun=begun: begun.set() or gate.wait(PATIENCE))
        assert begun.wait(PATIENCE)
    return gate


def join_all(jobs: list[Callable[[], object]]) -> None:
    """Run the jobs concurrently, and raise the first error."""
    errors: list[BaseException] = []

    def run(job: Callable[[], object]) -> None:
        try:
            job()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(job,)) for job in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(2 * PATIENCE)
        assert not thread.is_alive()
    if errors:
        raise errors[0]
