"""Peak memory per rank of `distribute` against DDP, including the start and end of the block.

Each rank trains layers of a million float32 parameters with AdamW. The figures are those of
the largest rank. `peak_mb` is its resident set size, which counts shared memory in full on every
rank that maps it. `pss_mb` divides shared pages among the ranks and is sampled ten times a second.
DDP is measured once, at the smallest world size.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # Optimizers import it. Do so once instead of in every rank.
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.spawn import start_processes

from offbeat import distribute, methods

METHODS = {
    "AllReduceSGD": (methods.AllReduceSGD(), 0),
    "AllReduceSGD-sync": (methods.AllReduceSGD(), 0),
    "LocalSGD": (methods.LocalSGD(local_steps=2), 0),
    "DiLoCo": (methods.DiLoCo(local_steps=2), 2),
    "SGP": (methods.StochasticGradientPush(), 2),
    "AsyncSGD": (methods.AsyncSGD(), 3),
}
"""Each method and the model-sized vectors that it needs: outer parameters and momentum, a message
in each direction, and the server's parameters."""


def train(rank: int, name: str, layers: int, peaks: torch.Tensor) -> None:
    os.environ["RANK"] = str(rank)
    model: nn.Module = nn.Sequential(*(nn.Linear(1000, 1000, bias=False) for _ in range(layers)))
    for weight in model.parameters():
        nn.init.eye_(weight)
    inner = torch.optim.AdamW(model.parameters(), lr=1e-6)
    block: Any = contextlib.nullcontext(inner)
    if name == "DDP":
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    else:
        syncs = name.endswith("-sync")
        block = distribute(model, inner, method=METHODS[name][0], sync_gradients=syncs)
    with block as optimizer:
        for _ in range(4):
            model(torch.randn(2, 1000)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    kibibytes = Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]
    peaks[rank] = int(kibibytes) * 1024 / 1e6
    if dist.is_initialized():
        dist.barrier()


def proportional_size(pid: int) -> float:
    """Return the proportional set size in MB, or 0 if the process has exited."""
    try:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        return int(rollup.split("Pss:")[1].split()[0]) * 1024 / 1e6
    except OSError, IndexError:
        return 0.0


def peak(name: str, ranks: int, layers: int) -> tuple[float, float]:
    """Return the largest resident and proportional set sizes in MB."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    os.environ.update(
        WORLD_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo"
    )
    peaks = torch.zeros(ranks).share_memory_()
    job: Any = start_processes(train, (name, layers, peaks), ranks, join=False, start_method="fork")
    proportional = 0.0
    while not job.join(0.1):
        proportional = max(proportional, *map(proportional_size, job.pids()))
    return peaks.max().item(), proportional


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=int, default=80, help="parameters, in millions")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 6])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=["AllReduceSGD", "DiLoCo"])
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    print("method,ranks,peak_mb,ddp_mb,limit_mb,pss_mb,ddp_pss_mb", flush=True)
    ddp, ddp_pss = peak("DDP", min(options.ranks), options.millions)
    for ranks in options.ranks:
        for name in options.methods:
            limit = 1.25 * ddp + METHODS[name][1] * 4 * options.millions
            found, pss = peak(name, ranks, options.millions)
            sizes = map(round, (found, ddp, limit, pss, ddp_pss))
            print(name, ranks, *sizes, sep=",", flush=True)


if __name__ == "__main__":
    main()
