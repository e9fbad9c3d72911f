"""Ranks of a job, as torchrun would start them, forked from a process that has imported torch."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist

from offbeat.real.loop.model import ddp
from offbeat.system.forks import start_fork_server
from offbeat.util.errors import RunError

VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")


@dataclass
class Ended:
    """How a rank ended."""

    returncode: int
    output: str
    """The rank's output, including the traceback if it failed."""


def run_ranks(job: Callable[..., None], size: int, out: Path, *args: object) -> list[Ended]:
    """Run the module-level function `job(out, *args)` on every rank, and wait for all."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    context = start_fork_server()
    outputs = [out / f"output-{rank}.txt" for rank in range(size)]
    ranks = [
        context.Process(target=_rank, args=(rank, size, port, outputs[rank], job, out, *args))
        for rank in range(size)
    ]
    try:
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join(300)
        codes = [rank.exitcode for rank in ranks]
        texts = [output.read_text() if output.exists() else "" for output in outputs]
        assert None not in codes, f"a rank hangs: {texts}"
        return [Ended(code, text) for code, text in zip(codes, texts, strict=True)]
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _rank(
    rank: int, size: int, port: str, output: Path, job: Callable[..., None], *args: object
) -> None:
    values = (str(rank), str(size), str(rank), "127.0.0.1", port)
    os.environ.update(zip(VARIABLES, values, strict=True))
    fd = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for stream in (1, 2):
        os.dup2(fd, stream)
    # The fork server blocks SIGINT, and its parent may have ignored it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    # Processes that a rank starts use fork, as in an ordinary script.
    multiprocessing.set_start_method("fork", force=True)
    torch.set_num_threads(1)
    exclude_imports_from_wrapper_search()
    try:
        job(*args)
    except RunError as error:
        # multiprocessing prints the traceback of any other exception.
        print(f"RunError: {error}", flush=True)
        sys.exit(1)


def exclude_imports_from_wrapper_search() -> None:
    """Freeze the heap, and make `distribute` look for DDP wrappers only among newer objects.

    Searching all of PyTorch's objects takes much longer than a test's `with` block, and jobs enter
    hundreds of them.
    """
    gc.freeze()
    ddp.gc = SimpleNamespace(**vars(gc) | {"get_freeze_count": lambda: 0, "unfreeze": lambda: None})


def rank_and_size() -> tuple[int, int]:
    return int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))


def destroy_group() -> None:
    """Destroy the default Gloo group, which can deadlock right after a collective in torch 2.6.

    The group's destructor holds the GIL while it joins threads that need the GIL to free tensors.
    The backend's destructor releases the GIL, so let the backend outlive the group.
    """
    backend = dist.group.WORLD._get_backend(torch.device("cpu"))
    dist.destroy_process_group()
    del backend


def assert_fine(ended: list[Ended]) -> None:
    for rank in ended:
        assert rank.returncode == 0, rank.output
