"""The cost of shared batches when the job's store has a high latency.

Two ranks train with AsyncSGD, with and without sharing. Each step sleeps, and each of the sharing
requests takes one round trip, during which it occupies the rank's connection to the store.

    python -m benchmarks.speed.distant_store
"""

from __future__ import annotations

import argparse
import os
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.real.loop.sharing import store

TOTALS = Counter[str]()


class Delayed:
    def __init__(self, inner: dist.Store, seconds: float) -> None:
        self._inner, self._seconds, self._connection = inner, seconds, threading.Lock()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def request(*args: Any) -> Any:
            TOTALS["requests"] += 1
            with self._connection:
                time.sleep(self._seconds)
                return getattr(self._inner, name)(*args)

        return blocking(request)


def blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the time that the training thread spends in a function to the totals."""

    def timed(*args: Any) -> Any:
        start, result = time.monotonic(), function(*args)
        if threading.current_thread() is threading.main_thread():
            TOTALS.update(blocked=time.monotonic() - start)
        return result

    return timed


def train(options: argparse.Namespace, slowdown: float, *, shares: bool) -> None:
    data, model = torch.ones(2 * options.steps, 4), torch.nn.Linear(4, 1)
    loader = DataLoader(data, sampler=DistributedSampler(data))
    sgd, rank = torch.optim.SGD(model.parameters(), 0.01), dist.get_rank()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, 0.999)
    with offbeat.distribute(model, sgd, method=AsyncSGD()) as optimizer:
        TOTALS.clear()
        start = time.monotonic()
        for _ in range(options.epochs):
            for batch in optimizer.share(loader) if shares else loader:
                time.sleep(options.step_seconds * (slowdown if rank else 1))
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                scheduler.step()
                TOTALS["steps"] += 1
            dist.barrier()
        seconds, steps = time.monotonic() - start, TOTALS["steps"]
    print(
        f"slowdown {slowdown:g}, {'shared' if shares else 'not shared'}, rank {rank}: "
        f"{seconds:.1f} s, {steps} steps, {TOTALS['requests'] / steps:.2f} requests and "
        f"{TOTALS['blocked'] / options.round_trip / steps:.3f} blocking round trips per step",
        flush=True,
    )


def run_rank(rank: int, folder: str, options: argparse.Namespace) -> None:
    def delayed(prefix: str, inner: dist.Store) -> Delayed:
        return Delayed(dist.PrefixStore(prefix, inner), options.round_trip)

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    with (
        mock.patch.object(store, "PrefixStore", delayed),
        mock.patch.object(Future, "result", blocking(Future[Any].result)),
    ):
        train(options, 1, shares=False)
        train(options, 1, shares=True)
        train(options, 4, shares=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trip", type=float, default=0.05)
    parser.add_argument("--step-seconds", type=float, default=0.06)
    parser.add_argument("--steps", type=int, default=200, help="per rank and epoch")
    parser.add_argument("--epochs", type=int, default=3)
    with tempfile.TemporaryDirectory() as folder:
        arguments = folder, parser.parse_args()
        torch.multiprocessing.start_processes(run_rank, arguments, 2, start_method="fork")


if __name__ == "__main__":
    main()
