"""Multi-machine runs on network namespaces.

with Network(hosts=2) as network, Machines(network.hosts) as machines:
    machines.begin(["--method", "ADPSGD"], Path("run"))
    machines.finish()
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.commands import Command
from tests.support.namespaces import NetworkHost

PORT = 29400


class Machines:
    """Runs `offbeat run --join` on all hosts at once. The first host is the coordinator.

    Raises:
        RuntimeError: if the run fails on any host. The message is that host's stderr.
    """

    def __init__(self, hosts: Sequence[NetworkHost]) -> None:
        self._hosts = hosts
        self._runs = 0
        self._commands: list[Command] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for command in self._commands:
            command.send(signal.SIGKILL)
            command.finish()

    def begin(self, options: Sequence[str], out: Path, script: Path | None = None) -> None:
        """Start a run on all machines, with `script` in place of the `offbeat` command if given."""
        self._runs += 1
        # Use a new port, because connections of the previous run may linger on the old one.
        join = ["--join", f"{self._hosts[0].address}:{PORT + self._runs}", "--out", str(out)]
        environment = os.environ | {"OFFBEAT_SECRET": "a secret of these machines"}
        self._commands = [
            Command("run", *options, *join, env=environment, host=host, script=script)
            for host in self._hosts
        ]

    def finish(self) -> None:
        """Wait until the run has ended on all machines."""
        while self._commands:
            code, _, errors = self._commands.pop(0).finish(timeout=None)
            if code != 0:
                raise RuntimeError(errors or "a machine is gone")
