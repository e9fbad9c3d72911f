"""Persistent process groups that take turns running bursts of steps."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from multiprocessing import forkserver
from pathlib import Path
from typing import Any

import torch

from offbeat.system.forks import start_fork_server

_PR_SET_PDEATHSIG = 1  # From <linux/prctl.h>.
START_TIMEOUT = 120.0
"""The timeout for a contestant's startup and for each burst, in seconds."""


@dataclass(frozen=True, kw_only=True)
class Place:
    """The rank of a contestant's process, and the resources that its group shares.

    Args:
        rank, size: the process's rank and the number of processes.
        port: a free loopback port for the contestant's rendezvous.
        folder: an empty directory, which is deleted when the processes end.
    """

    rank: int
    size: int
    port: int
    folder: Path

    def join_gloo(self) -> AbstractContextManager[None]:
        """Return a context in which the default process group exists and uses gloo."""
        return _gloo(self)

    def announce(self) -> None:
        """Set the environment variables that torchrun would set for this process."""
        os.environ |= {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.size),
            "LOCAL_RANK": str(self.rank),
            "LOCAL_WORLD_SIZE": str(self.size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self.port),
        }


Step = Callable[[], None]
Contestant = Callable[..., AbstractContextManager[Step]]
"""An implementation to time. Each process enters it with its `Place`, and gets a step function."""


class Group:
    """The single-threaded processes of one contestant, which are suspended between its turns.

    Suspending also stops their heartbeat threads, which would disturb the other contestants.

    Args:
        contestant, settings: the implementation that every process runs, and its arguments.
        size: the number of processes.
        beside: a baseline that runs in the same processes.

    Raises:
        RuntimeError: if a process fails, exits or does not respond within `START_TIMEOUT`.
    """

    def __init__(
        self,
        contestant: Contestant,
        *settings: Any,
        size: int = 2,
        beside: Contestant | None = None,
    ) -> None:
        self.name = f"{contestant.__module__.rpartition('.')[2]}.{contestant.__name__}"
        context = start_fork_server()
        self._folder = tempfile.TemporaryDirectory(prefix="offbeat-benchmark-", dir="/tmp")
        self._pipes: list[Any] = []
        self._processes: list[Any] = []
        port = _free_port()
        for rank in range(size):
            place = Place(rank=rank, size=size, port=port, folder=Path(self._folder.name))
            ours, theirs = context.Pipe()
            process = context.Process(
                target=_live, args=(contestant, beside, place, settings, theirs), daemon=True
            )
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)
        try:
            self._answers()
        except BaseException:
            self.close()
            raise
        self._signal(signal.SIGSTOP)

    def burst(self, steps: int, warm: int = 3, *, beside: bool = False) -> list[float]:
        """Run `warm` untimed and `steps` timed steps, and return the seconds of all processes."""
        self._signal(signal.SIGCONT)
        for pipe in self._pipes:
            pipe.send((beside, steps, warm))
        answers = self._answers()
        self._signal(signal.SIGSTOP)
        return [seconds for times in answers for seconds in times]

    def _signal(self, number: signal.Signals) -> None:
        for process in self._processes:
            send_signal(process.pid, number)

    def close(self) -> None:
        self._signal(signal.SIGCONT)
        for pipe in self._pipes:
            with contextlib.suppress(OSError):
                pipe.send(None)
        for process in self._processes:
            process.join(15.0)
            if process.is_alive():
                process.kill()
                process.join()
        for pipe in self._pipes:
            pipe.close()
        self._folder.cleanup()

    def __enter__(self) -> Group:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _answers(self) -> list[Any]:
        answers: list[Any] = []
        for pipe in self._pipes:
            if not pipe.poll(START_TIMEOUT):
                raise RuntimeError(f"{self.name} did not respond within {START_TIMEOUT:.0f} s")
            try:
                answer = pipe.recv()
            except EOFError:
                raise RuntimeError(f"{self.name}: a process exited") from None
            if isinstance(answer, str):
                raise RuntimeError(f"{self.name}: {answer}")
            answers.append(answer)
        return answers


def send_signal(process: int, number: signal.Signals) -> None:
    """Send a signal to a process, unless it has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process, number)


def die_with_parent() -> None:
    """Make the kernel kill this process when the benchmark ends, even if it is suspended.

    The parent is the fork server, which exits once all copies of its liveness pipe are closed.
    Every forked process inherits a copy, so this one closes its own.
    """
    server: Any = forkserver._forkserver
    if server._forkserver_alive_fd is not None:
        os.close(server._forkserver_alive_fd)
        server._forkserver_alive_fd = None
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _live(
    contestant: Contestant,
    beside: Contestant | None,
    place: Place,
    settings: tuple[Any, ...],
    pipe: Any,
) -> None:
    # Ctrl-C reaches the whole process group. Let the parent decide when to exit.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    with ExitStack() as stack:
        try:
            lives = [stack.enter_context(contestant(place, *settings))]
            if beside is not None:
                lives.append(stack.enter_context(beside(place)))
            pipe.send([])
            while (asked := pipe.recv()) is not None:
                which, steps, warm = asked
                pipe.send(timed(lives[which], steps, warm))
        except EOFError:
            pass
        except Exception as error:
            pipe.send(f"{type(error).__name__}: {error}")


def timed(step: Step, steps: int, warm: int) -> list[float]:
    """Run `warm` untimed steps, and return the seconds of each of the next `steps`."""
    for _ in range(warm):
        step()
    ends = [time.perf_counter()]
    for _ in range(steps):
        step()
        ends.append(time.perf_counter())
    return [end - begin for begin, end in itertools.pairwise(ends)]


@contextmanager
def _gloo(place: Place) -> Generator[None]:
    import torch.distributed as dist

    # All processes are on this machine.
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    place.announce()
    dist.init_process_group("gloo")
    try:
        yield
    finally:
        dist.destroy_process_group()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
