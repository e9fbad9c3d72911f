"""Start and stop the fork server, which imports torch once for all child processes."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import socket
import sys
import traceback
from collections.abc import Generator, Iterable, Sequence
from multiprocessing import forkserver, resource_tracker, util
from typing import TYPE_CHECKING, NoReturn

import torch

from .cores import files_here, threads_here
from .platforms import is_linux

if TYPE_CHECKING:
    from multiprocessing.context import ForkServerContext

PRELOADED = (
    "offbeat.system.fork_server",
    "offbeat.runtime.worker.child_process",
    "offbeat.methods",
    "numpy.ctypeslib",  # By safetensors, when it first writes.
)
"""Imported once, before the processes are forked: what takes each of them seconds otherwise."""
_SAFE_PATH = "PYTHONSAFEPATH"
_FOR_SERVER = "offbeat"
"""Its value if only the server of forks has it, and whoever it forks is to lose it."""


UNGUARDED = 97
"""Exit code of a process in which the program starts processes where it is only imported."""
GUARD = (
    "the script starts processes while a child process is importing it; "
    'move that code under `if __name__ == "__main__":`'
)


def end_if_importing() -> None:
    """End this process if it only imports the program that calls this; its parent says `GUARD`."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        os._exit(UNGUARDED)


def server_of_forks(imports: Iterable[str] = ()) -> ForkServerContext:
    """Starts processes that are forked from one which has imported torch, and not from this one.

    Args:
        imports: modules that it is to import as well. It runs until this process ends, so what
            later calls add is imported by each of their processes.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([*PRELOADED, *sorted(set(imports))])
    # Interrupts are for whoever started it to handle; it inherits that they are blocked. What a
    # handler raised in the middle of a fork would be lost. The tracker comes first, for its own
    # start unblocks them.
    resource_tracker.ensure_running()
    masked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    safe = os.environ.get(_SAFE_PATH)
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
        # Python would look for modules in the current folder first, where the user's own may be.
        os.environ[_SAFE_PATH] = safe or _FOR_SERVER
        forkserver.ensure_running()
    finally:
        if safe is None:
            os.environ.pop(_SAFE_PATH, None)
        else:
            os.environ[_SAFE_PATH] = safe
        signal.pthread_sigmask(signal.SIG_SETMASK, masked)
    return context


def await_server() -> None:
    """Wait until the server has imported everything: this may be interrupted, and a request not."""
    with socket.socket(socket.AF_UNIX) as asking, contextlib.suppress(OSError):
        asking.connect(forkserver._forkserver._forkserver_address)  # pyright: ignore[reportAttributeAccessIssue]
        asking.shutdown(socket.SHUT_WR)
        # From Python 3.14 on it asks for a key, and would die if that were not read.
        while asking.recv(1024):
            pass


def end_server() -> None:
    """End it at once. It would notice the end of this process only when all is imported.

    Until then it has this one's output open, and whoever reads that waits.
    """
    pid = forkserver._forkserver._forkserver_pid  # pyright: ignore[reportAttributeAccessIssue]
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        tidy_after(pid)


def tidy_after(process: int) -> None:
    """Remove what stays of a process that was killed, or ended at once.

    LLVM's OpenMP, with which conda builds torch, has a small file in shared memory for each.
    """
    if is_linux():
        with contextlib.suppress(OSError):
            os.unlink(f"/dev/shm/__KMP_REGISTERED_LIB_{process}_{os.getuid()}")


def end_at_once(code: int) -> NoReturn:
    """End this process without taking the interpreter down, which takes long with torch in it."""
    tidy_after(os.getpid())
    os._exit(code)


def forget_server() -> None:
    """In a process that was forked: lose what only the server was to have."""
    if os.environ.get(_SAFE_PATH) == _FOR_SERVER:
        del os.environ[_SAFE_PATH]


_IMPORTED = threads_here(), files_here()
"""With those that packages begin as they are imported, and have prepared for forks."""


def fork_server_of_forks(device: str, imports: Iterable[str] = ()) -> None:
    """Have processes that will compute on a device forked from a fork of this one, made now.

    A new interpreter would import everything once more, which takes seconds. But a fork has none
    of its parent's threads and may await them forever; it has none of the files that modules of the
    user's have opened; nor can it use a GPU that the parent has touched. So for a GPU, or if there
    are threads or files that were not there after the imports, or none can be counted, this does
    nothing.
    """
    here = threads_here(), files_here()
    if is_linux() and all(here) and here == _IMPORTED and torch.device(device).type == "cpu":
        # It is no server of forks, and needs nothing that was imported.
        resource_tracker.ensure_running()
        with _forked_not_executed():
            server_of_forks(imports)


@contextlib.contextmanager
def _forked_not_executed() -> Generator[None]:
    """Where multiprocessing would start Python anew, for some code, this process is forked."""
    execute = util.spawnv_passfds
    util.spawnv_passfds = _fork
    try:
        yield
    finally:
        util.spawnv_passfds = execute


def _fork(path: str, arguments: Sequence[str], passed: Sequence[int]) -> int:
    """In place of `multiprocessing.util.spawnv_passfds`, for `python -c CODE ARGUMENT...`."""
    for stream in (sys.stdout, sys.stderr):
        # What it still holds would be written by each fork as well.
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()
    pid = os.fork()
    if pid:
        return pid
    try:
        streams = enumerate((sys.__stdin__, sys.__stdout__, sys.__stderr__))
        # Where one was closed from the start its number is another file's.
        kept = {*passed, *(fd for fd, stream in streams if stream is not None)}
        # Not as a range: containers may allow a billion, and some Pythons try each of them.
        for fd in {int(name) for name in os.listdir("/proc/self/fd")} - kept:
            with contextlib.suppress(OSError):  # That of the list itself is closed already.
                os.close(fd)
        # This process may itself come from a server, and know what only servers import.
        sys.modules.pop(PRELOADED[0], None)
        # Its lock is held, and what it knows is about the parent's children.
        forkserver._forkserver.__init__()
        _, code, *sys.argv[1:] = arguments[arguments.index("-c") :]
        exec(code, {})
    except SystemExit:  # Nobody is left who could ask it for processes.
        from .fork_server import remove_listener

        remove_listener()
    except Exception:
        traceback.print_exc()
    finally:
        end_at_once(0)
