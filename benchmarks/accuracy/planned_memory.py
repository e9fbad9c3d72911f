"""Compare the memory that `offbeat plan` predicts with the peak of real ranks.

The ranks use AdamW and communicate over TCP, as on separate machines. Figures are bytes per
parameter: the growth of the largest rank's resident memory, from before the model is built.
"""

from __future__ import annotations

import argparse
import os
import socket
from pathlib import Path
from unittest import mock

import torch
import torch._dynamo  # Optimizers import it. Do so once instead of in every rank.
from torch.distributed import TCPStore
from torch.multiprocessing.spawn import start_processes

import offbeat
from offbeat.compression import E3M0, Half
from offbeat.methods import (
    ADPSGD,
    AllReduceSGD,
    AsyncSGD,
    DiLoCo,
    LocalSGD,
    StochasticGradientPush,
    StreamingDiLoCo,
)
from offbeat.real.loop import startup
from offbeat.real.loop.elastic import member
from offbeat.util.labels import label

STREAMING = {"local_steps": 8, "fragments": 4, "overlap": 1}
CASES = (
    (AllReduceSGD(), "float32"),
    (LocalSGD(local_steps=2), "float32"),
    (DiLoCo(local_steps=2), "float32"),
    (DiLoCo(local_steps=2), "bfloat16"),
    (DiLoCo(local_steps=2, min_workers=1), "float32"),
    (StreamingDiLoCo(local_steps=4, overlap=1), "float32"),
    (StreamingDiLoCo(**STREAMING), "bfloat16"),
    (StreamingDiLoCo(**STREAMING, compressor=Half(), reduce_scatter=True), "float32"),
    (StreamingDiLoCo(**STREAMING, compressor=E3M0(), reduce_scatter=True), "float32"),
    (DiLoCo(local_steps=2, compressor=E3M0()), "float32"),
    (StochasticGradientPush(), "float32"),
    (ADPSGD(), "float32"),
    (AsyncSGD(), "float32"),
)


def resident(key: str) -> int:
    return 1024 * int(Path("/proc/self/status").read_text().split(f"{key}:")[1].split()[0])


def train(rank: int, options: dict, dtype: str, millions: int, peaks: torch.Tensor) -> None:
    os.environ["RANK"] = str(rank)
    method = options["method"]
    hosts_store = rank == 0 and getattr(method, "min_workers", None)
    _store = hosts_store and TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=True)
    warm = torch.nn.Linear(2, 2)
    warm.weight.sum().backward()
    torch.optim.AdamW(warm.parameters()).step()
    before = resident("VmRSS")
    model = torch.nn.ParameterList(
        torch.ones(1000, 1000, dtype=getattr(torch, dtype)) for _ in range(millions)
    )
    inner = torch.optim.AdamW(model.parameters(), fused=True)
    with (
        mock.patch.object(startup, "machine", return_value=f"boot/{rank}"),
        mock.patch.object(member, "machine", return_value=f"boot/{rank}"),
        offbeat.distribute(model, inner, **options) as optimizer,
    ):
        for _ in range(getattr(method, "local_steps", 2) + 4):
            sum(p.sum() for p in model).backward()
            optimizer.step()
            optimizer.zero_grad()
        peaks[rank] = (resident("VmHWM") - before) / millions / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=int, default=80, help="parameters, in millions")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--cases", type=int, nargs="+", default=range(len(CASES)))
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| Method | dtype | Planned | Measured | Error |\n|---|---|---|---|---|", flush=True)
    for method, dtype in map(CASES.__getitem__, options.cases):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = str(probe.getsockname()[1])
        os.environ.update(WORLD_SIZE=str(options.ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
        row = offbeat.plan(
            [method],
            cluster=offbeat.Cluster(workers=options.ranks, dtype=dtype),
            parameters=options.millions * 1e6,
            step_seconds=1,
            utilization=None,
            winner_map=False,
            steps=1,
        ).best
        peaks = torch.zeros(options.ranks).share_memory_()
        arguments = row.deployment.options, dtype, options.millions, peaks
        start_processes(train, arguments, options.ranks, start_method="fork")
        planned, measured = row.memory_bytes / options.millions / 1e6, peaks.max().item()
        cells = f"{planned:.1f} | {measured:.1f} | {planned / measured - 1:+.0%}"
        print(f"| `{label(method)}` | {dtype} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
