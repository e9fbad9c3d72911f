"""Test hosts: network namespaces joined by a switch, with configurable bandwidth and delay.

    with Network(hosts=2, rate="100mbit") as network:
        one, other = network.hosts
        server = one.start([sys.executable, "server.py", one.address])
        other.run([sys.executable, "client.py", one.address])
        one.down()  # Disconnect the host.
        one.up()  # Reconnect it.

Each host is a namespace with a loopback and `eth0`, and the switch is a bridge in its own
namespace. Leaving the block kills their processes and removes them. If the test itself is killed,
the next network removes them. Only the network is isolated: files, file-based Unix sockets and
processes are shared with the machine. Requires root, `ip` and `tc` (iproute2).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Any, Self

SUBNET = "10.231.0"
CLONE_NEWNET = 0x4000_0000
"""From <sched.h>."""
_NAME = re.compile(r"offbeat-(\d+)-(\d+)-\d+-\w+")
_NUMBERS = count()


@dataclass(frozen=True, kw_only=True, eq=False)
class NetworkHost:
    """A network namespace with one link to the switch.

    Args:
        namespace: its name, for `ip netns exec`.
        switch: the namespace of the switch.
        port: the switch's end of the link.
        address: the host's IPv4 address.
    """

    namespace: str
    switch: str
    port: str
    address: str

    def command(self, command: Sequence[str]) -> list[str]:
        """Return the command line that execs `command` in this namespace."""
        return ["ip", "netns", "exec", self.namespace, *command]

    def run(self, command: Sequence[str], **settings: Any) -> subprocess.CompletedProcess[str]:
        """Run a command, capture its output, and raise if it fails."""
        defaults = {"check": True, "capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(self.command(command), **(defaults | settings))

    def start(self, command: Sequence[str], **settings: Any) -> subprocess.Popen[str]:
        """Start a command; its output can be read from pipes, as text.

        Returns once the process has entered the namespace or exited, so that closing the network
        immediately afterwards still finds and kills it.
        """
        pipe = subprocess.PIPE
        defaults = {"stdout": pipe, "stderr": pipe, "text": True}
        process = subprocess.Popen(self.command(command), **(defaults | settings))
        own = os.stat(f"/run/netns/{self.namespace}").st_ino
        while process.poll() is None and os.stat(f"/proc/{process.pid}/ns/net").st_ino != own:
            time.sleep(0.001)
        return process

    @contextlib.contextmanager
    def entered(self) -> Generator[None]:
        """Move the calling thread into the namespace. Sockets created there stay in it."""
        with open("/proc/thread-self/ns/net", "rb") as before:
            with open(f"/run/netns/{self.namespace}", "rb") as here:
                _enter(here.fileno())
            try:
                yield
            finally:
                _enter(before.fileno())

    def down(self) -> None:
        """Disconnect the host at the switch. Packets are dropped, but connections stay open."""
        ip("-n", self.switch, "link", "set", self.port, "down")

    def up(self) -> None:
        ip("-n", self.switch, "link", "set", self.port, "up")


class Network:
    """Hosts on one switch, as a context manager.

    Args:
        hosts: the number of hosts.
        rate: each link's bandwidth per direction, such as "100mbit", or None for no limit.
        delay: one-way delay, such as "5ms", split between the two links. Requires `netem`.
        burst: The size of the token bucket. A large one hides the rate from short tests. At 64kb
            or less the kernel handles each packet separately, which costs CPU time at high rates.
    """

    def __init__(
        self,
        hosts: int = 2,
        *,
        rate: str | None = None,
        delay: str | None = None,
        burst: str = "64kb",
    ) -> None:
        remove_leftovers()
        self._prefix = f"offbeat-{os.getpid()}-{_started(os.getpid())}-{next(_NUMBERS)}"
        self.switch = f"{self._prefix}-switch"
        self.hosts = [
            NetworkHost(
                namespace=f"{self._prefix}-{index}",
                switch=self.switch,
                port=f"port{index}",
                address=f"{SUBNET}.{index + 1}",
            )
            for index in range(hosts)
        ]
        try:
            self._build(rate, delay, burst)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def rank_environment(self, rank: int) -> dict[str, str]:
        """Return the torch.distributed variables for a job with one rank per host."""
        return {
            "RANK": str(rank),
            "WORLD_SIZE": str(len(self.hosts)),
            "MASTER_ADDR": self.hosts[0].address,
            "MASTER_PORT": "29500",
            "GLOO_SOCKET_IFNAME": "eth0",
        }

    def _build(self, rate: str | None, delay: str | None, burst: str) -> None:
        ip("netns", "add", self.switch)
        ip("-n", self.switch, "link", "add", "bridge", "type", "bridge")
        ip("-n", self.switch, "link", "set", "bridge", "up")
        for host in self.hosts:
            own = host.namespace
            ip("netns", "add", own)
            ends = ["name", host.port, "netns", self.switch, "type", "veth", "peer"]
            ip("link", "add", *ends, "name", "eth0", "netns", own)
            ip("-n", self.switch, "link", "set", host.port, "master", "bridge", "up")
            ip("-n", own, "address", "add", f"{host.address}/24", "dev", "eth0")
            ip("-n", own, "link", "set", "lo", "up")
            ip("-n", own, "link", "set", "eth0", "up")
            for namespace, device in [(own, "eth0"), (self.switch, host.port)]:
                _slow_down(namespace, device, rate, delay, burst)

    def close(self) -> None:
        """Kill what runs in the hosts, and remove them."""
        for namespace in [host.namespace for host in self.hosts] + [self.switch]:
            _remove(namespace)


def _slow_down(
    namespace: str, device: str, rate: str | None, delay: str | None, burst: str
) -> None:
    """Limit the bandwidth of the device's outgoing traffic, and delay it."""
    if delay is not None:
        amount = re.fullmatch(r"([\d.]+)([a-z]+)", delay)
        assert amount is not None, delay
        half = f"{float(amount[1]) / 2:g}{amount[2]}"
        limit = ["rate", rate] if rate is not None else []
        tc(namespace, "add", "dev", device, "root", "netem", "delay", half, *limit)
    elif rate is not None:
        queue = ["burst", burst, "latency", "100ms"]
        tc(namespace, "add", "dev", device, "root", "tbf", "rate", rate, *queue)


def remove_leftovers() -> None:
    """Remove the hosts of processes that have ended without removing them."""
    for path in _named():
        named = _NAME.fullmatch(path.name)
        if named is not None and _started(int(named[1])) != int(named[2]):
            _remove(path.name)


def left_over() -> list[str]:
    """Return the namespaces that this process has created and not removed."""
    own = f"offbeat-{os.getpid()}-"
    return [path.name for path in _named() if path.name.startswith(own)]


@functools.cache
def skip_reason(*, delay: bool = False) -> str | None:
    """Return the reason why such networks cannot be created here, or None if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    for program in ("ip", "tc"):
        if shutil.which(program) is None:
            return f"there is no {program} (iproute2)"
    try:
        with Network(hosts=1, rate="100mbit", delay="2ms" if delay else None):
            return None
    except subprocess.CalledProcessError as error:
        return f"`{' '.join(error.cmd)}` failed: {' '.join(error.stderr.split())}"


def _enter(namespace: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def ip(*arguments: str) -> str:
    command = ["ip", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout


def tc(namespace: str, *arguments: str) -> None:
    command = ["tc", "-n", namespace, "qdisc", *arguments]
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=30)


def _named() -> list[Path]:
    folder = Path("/run/netns")
    return sorted(folder.iterdir()) if folder.is_dir() else []


def _remove(namespace: str) -> None:
    """Kill a namespace's processes, and remove it with its devices, if it exists."""
    with contextlib.suppress(subprocess.CalledProcessError):
        # A namespace exists as long as any process in it does. The loop repeats to catch children
        # that were forked during the kills.
        while pids := ip("netns", "pids", namespace).split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
                    _reap(int(pid))
        ip("netns", "delete", namespace)


def _reap(pid: int) -> None:
    """Wait until a killed process has exited, leaving a zombie for its owner to reap."""
    while (state := _state(pid)) is not None and state != "Z":
        time.sleep(0.002)


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on, or [] if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return []


def _state(pid: int) -> str | None:
    fields = _stat(pid)
    return fields[0] if fields else None


def _started(pid: int) -> int | None:
    """Return a process's start time in clock ticks, which distinguishes reuses of a PID."""
    fields = _stat(pid)
    return int(fields[19]) if fields else None
