"""Run `offbeat ...` in a process forked from a server that has already imported torch.

A new interpreter needs seconds to import torch, so only tests of startup itself launch one.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from multiprocessing.connection import Connection
from pathlib import Path

from offbeat.cli import main
from offbeat.system import forks
from offbeat.system.cores import count_open_files, count_threads
from tests.support.hosts import wait_until
from tests.support.namespaces import NetworkHost


class Command:
    """Runs `offbeat` with the given arguments in a new session.

    Args:
        cwd: The working directory. Defaults to this process's.
        env: The complete environment. Defaults to this process's.
        host: The network namespace to run in.
        script: A Python file to run as `__main__` instead of `offbeat`.
    """

    def __init__(
        self,
        *arguments: str,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
        host: NetworkHost | None = None,
        script: Path | None = None,
    ) -> None:
        context = forks.start_fork_server()
        pipes = [os.pipe() for _ in range(2)]
        self._said = [os.fdopen(reader) for reader, _ in pipes]
        streams = [Connection(writer, readable=False) for _, writer in pipes]
        self._folder = cwd or Path.cwd()
        surroundings = (self._folder, dict(os.environ if env is None else env), host, script)
        self._process = context.Process(
            target=_carry_out, args=(arguments, *surroundings, streams), name="offbeat"
        )
        self._process.start()
        for stream in streams:
            stream.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def code(self) -> int | None:
        """The exit code, the negated number of the signal that ended it, or None while running."""
        return self._process.exitcode

    def come_to(self, pattern: str) -> None:
        """Wait until a file matches `pattern` in the working directory. Fail on an earlier exit."""
        wait_until(lambda: any(self._folder.glob(pattern)) or self.code is not None, 240)
        assert self.code is None or any(self._folder.glob(pattern)), self.finish()

    def read_until(self, wanted: str) -> list[str]:
        """Return the next lines of output, up to and including `wanted`."""
        lines: list[str] = []
        for line in self._said[0]:
            lines.append(line.strip())
            if lines[-1] == wanted:
                return lines
        raise AssertionError(f"no {wanted!r} in {lines[-5:]}: {self.finish()}")

    def finish(self, timeout: float | None = 240) -> tuple[int, str, str]:
        """Wait until both output pipes are closed, and return the exit code, stdout and stderr."""
        pool = ThreadPoolExecutor(2)
        try:
            texts = [pool.submit(stream.read) for stream in self._said]
            output, errors = (text.result(timeout) for text in texts)
            self._process.join(timeout)
            assert self.code is not None
            return self.code, output, errors
        finally:
            self.send(signal.SIGKILL)
            pool.shutdown()
            for stream in self._said:
                stream.close()

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the command's process group, as a terminal does."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, number)


def _carry_out(
    arguments: Sequence[str],
    cwd: Path,
    env: Mapping[str, str],
    host: NetworkHost | None,
    script: Path | None,
    streams: Sequence[Connection],
) -> None:
    """Reset the forked process to the state of a new interpreter, then run the command."""
    os.setsid()
    for number, stream in enumerate(streams, start=1):
        os.dup2(stream.fileno(), number)
        stream.close()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    # The command's own fork server must import this module again.
    sys.modules.pop("offbeat.system.fork_server", None)
    sys.argv = ["offbeat", *arguments]
    with host.entered() if host else nullcontext():
        forks._COUNTS_AT_IMPORT = count_threads(), count_open_files()
        if script is None:
            sys.exit(main())
        runpy.run_path(str(script), run_name="__main__")
