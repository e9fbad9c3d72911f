"""Cost of a DiLoCo synchronization in offbeat and in torchft, for two ranks on one host.

Both train the 6 M-parameter Transformer of overlap.py with AdamW, from the same weights on the same
data. A synchronization costs the time of its `step()` less that of a plain optimizer step. torchft
always tolerates failures, so offbeat is measured with and without `min_workers`.

Requires torchft (see benchmarks/README.md), root and `ip`. torchft listens on every interface, so
the ranks run in a network namespace.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.spawn import start_processes

from benchmarks.common import options
from offbeat import distribute
from offbeat.methods import DiLoCo

from .overlap import Network, skip_reason, transformer

HOST = "127.0.0.1"
TIMEOUT = timedelta(seconds=120)
METHOD = partial(DiLoCo, local_steps=4, outer_lr=0.7, outer_momentum=0.9)
PERIODS = 4
"""The first one warms up."""


@contextmanager
def with_torchft(model: nn.Module, inner: torch.optim.Optimizer) -> Generator[Any]:
    from torchft import Manager, ProcessGroupGloo, coordination, local_sgd
    from torchft.checkpointing.pg_transport import PGTransport

    rank, method = dist.get_rank(), METHOD()
    lighthouse = None if rank else coordination.LighthouseServer(f"{HOST}:0", min_replicas=2)
    port = [lighthouse and lighthouse.address().rpartition(":")[2]]
    dist.broadcast_object_list(port)
    store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
    group = ProcessGroupGloo(timeout=TIMEOUT)
    manager = Manager(
        pg=group,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=2,
        use_async_quorum=False,
        init_sync=False,
        rank=0,
        world_size=1,
        replica_id=str(rank),
        hostname=HOST,
        store_addr=HOST,
        store_port=store.port,
        lighthouse_addr=f"http://{HOST}:{port[0]}",
        checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
    )
    outer = torch.optim.SGD(
        model.parameters(), lr=method.outer_lr, momentum=method.outer_momentum, nesterov=True
    )
    with local_sgd.DiLoCo(manager, [model], inner, outer, method.local_steps, pin_memory=False):
        yield inner
    dist.barrier()
    manager.shutdown()
    dist.barrier()
    if lighthouse:
        lighthouse.shutdown()


VARIANTS: dict[str, Callable[..., Any]] = {
    "no communication": lambda _, inner: nullcontext(inner),
    "torchft": with_torchft,
    "offbeat": partial(distribute, method=METHOD()),
    "offbeat, min_workers=2": partial(distribute, method=METHOD(min_workers=2)),
}


def train(name: str, quick: bool) -> tuple[float, torch.Tensor]:
    """Return the median milliseconds of the steps that synchronize, and the final weights."""
    model, period = transformer(quick), METHOD().local_steps
    data = torch.Generator().manual_seed(dist.get_rank())
    seconds = []
    with VARIANTS[name](model, torch.optim.AdamW(model.parameters(), lr=1e-4)) as optimizer:
        for _ in range(PERIODS * period):
            (model(torch.randn(2, 32, 256, generator=data)) - 1).square().mean().backward()
            dist.barrier()  # Waiting for the other rank's gradient is not counted.
            began = time.perf_counter()
            optimizer.step()
            optimizer.zero_grad()
            seconds.append(time.perf_counter() - began)
        weights = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    return 1e3 * float(np.median(seconds[2 * period - 1 :: period])), weights


def run_rank(rank: int, network: Network, rounds: int, quick: bool) -> None:
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR=HOST, MASTER_PORT="29500")
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TORCHFT_USE_OTEL="false")
    times: dict[str, list[float]] = {name: [] for name in VARIANTS}
    weights = {}
    with network.hosts[0].entered():
        dist.init_process_group("gloo", timeout=TIMEOUT)
        for name in [*VARIANTS] * rounds:
            milliseconds, weights[name] = train(name, quick)
            times[name].append(milliseconds)
        dist.barrier()
        dist.destroy_process_group()
    if rank == 0:
        plain = np.array(times.pop("no communication"))
        print("| Variant | Synchronization, ms | Ratio to torchft | Largest weight difference |")
        print("|---|---|---|---|")
        for name, own in times.items():
            ratio, low, high = np.quantile((own - plain) / (times["torchft"] - plain), [0.5, 0, 1])
            difference = (weights[name] - weights["torchft"]).abs().max()
            print(
                f"| {name} | {np.median(own - plain):.0f} | {ratio:.2f} ({low:.2f} to {high:.2f}) "
                f"| {difference:g} |",
                flush=True,
            )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=options.rounds, default=5)
    parser.add_argument("--quick", action="store_true", help=options.QUICK)
    asked = parser.parse_args(arguments)
    if not importlib.util.find_spec("torchft"):
        sys.exit("diloco_sync.py: torchft is not installed; see benchmarks/README.md")
    if reason := skip_reason():
        sys.exit(f"diloco_sync.py: {reason}")
    torch.set_num_threads(1)
    with Network(hosts=1) as network:
        rounds = 1 if asked.quick else asked.rounds
        start_processes(run_rank, (network, rounds, asked.quick), 2, start_method="fork")


if __name__ == "__main__":
    main()
