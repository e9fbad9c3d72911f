"""One job of `offbeat launch` on two machines, which are network namespaces."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.namespaces import Network, ip

from . import train_ddp

_EVENT = re.compile(r"\[(started|saved|preempted) (\d+) (\d+) ([\d.]+)\]")


class Event(NamedTuple):
    """A line that rank 0 of `train_ddp.py` prints."""

    time: float
    kind: str
    epoch: int
    ranks: int


class LaunchedJob:
    """A job on two machines that share `folder`. Machine 0 hosts torchrun's rendezvous.

    Args:
        options: The method and its options.
        arguments: The script's arguments.
        deadline: The seconds after which any wait fails.
    """

    def __init__(
        self,
        network: Network,
        folder: Path,
        options: Sequence[str],
        arguments: Sequence[str],
        deadline: float,
    ) -> None:
        self._hosts, self._folder, self._deadline = network.hosts, folder, deadline
        self._options, self._arguments = options, arguments
        self.launchers: dict[int, subprocess.Popen[str]] = {}

    def start(self, machine: int) -> None:
        host = self._hosts[machine]
        command = [sys.executable, "-m", "offbeat", "launch", *self._options]
        command += ["--save-consensus=model.pt", "--nnodes=1:2", "--max-restarts=100"]
        command += ["--rdzv-backend=c10d", f"--rdzv-endpoint={self._hosts[0].address}:29400"]
        command += [f"--rdzv-conf=is_host={int(machine == 0)},last_call_timeout=3"]
        command += [f"--local-addr={host.address}", train_ddp.__file__, *self._arguments]
        settings = {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "TMPDIR": self._folder}
        with (self._folder / f"machine-{machine}.log").open("a") as log:
            self.launchers[machine] = host.start(
                command, cwd=self._folder, env=os.environ | settings, stdout=log, stderr=log
            )

    def processes(self, machine: int) -> list[int]:
        return [*map(int, ip("netns", "pids", self._hosts[machine].namespace).split())]

    def ranks(self, machine: int) -> list[int]:
        return [pid for pid in self.processes(machine) if pid != self.launchers[machine].pid]

    def send(self, processes: Sequence[int], number: signal.Signals) -> None:
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def output(self) -> str:
        logs = sorted(self._folder.glob("machine-*.log"))
        return "".join(f"--- {log.name}\n{log.read_text(errors='replace')}" for log in logs)

    def events(self) -> list[Event]:
        found = _EVENT.findall(self.output())
        return sorted(Event(float(at), kind, int(e), int(n)) for kind, e, n, at in found)

    def wait_for(self, kind: str, ranks: int, after: float) -> Event:
        """Return the first event of this kind and world size after a time."""

        def is_wanted(event: Event) -> bool:
            return (event.kind, event.ranks) == (kind, ranks) and event.time > after

        def has_happened() -> bool:
            if (code := self.launchers[0].poll()) is not None:
                raise RuntimeError(f"the job ended with code {code} before {what}")
            return any(map(is_wanted, self.events()))

        self._wait(has_happened, what := f"it had {kind} on {ranks} ranks")
        return next(filter(is_wanted, self.events()))

    def wait_for_exit(self, machine: int) -> int:
        launcher = self.launchers[machine]
        self._wait(lambda: launcher.poll() is not None, f"launcher {machine} had ended")
        return launcher.returncode

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        end = time.monotonic() + self._deadline
        while not condition():
            if time.monotonic() > end:
                raise TimeoutError(f"{self._deadline:g} s passed before {what}")
            time.sleep(0.1)
