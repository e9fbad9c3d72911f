"""Step time of a 6 M-parameter Transformer with AdamW on two machines with a 500 Mbit/s link.

Requires root, `ip` and `tc`. The machines are network namespaces with one single-threaded rank
each. Every round runs each variant once. A round's figure is the mean over its steps and both
ranks, so that occasional synchronization counts; the table has the median and range of the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch._dynamo  # Optimizers import it. Do so once instead of in every rank.
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.spawn import start_processes

from offbeat import distribute
from offbeat.methods import AllReduceSGD, DiLoCo, StochasticGradientPush, StreamingDiLoCo
from offbeat.system.allocator import keep_freed_memory
from tests.support.namespaces import Network, skip_reason

BASELINES = ["no-communication", "ddp"]
VARIANTS: dict[str, dict[str, Any]] = {
    "all-reduce-overlap": {"method": AllReduceSGD(), "sync_gradients": True},
    "all-reduce": {"method": AllReduceSGD()},
    "sgp-overlap": {"method": StochasticGradientPush(overlap=1)},
    "streaming-diloco": {"method": StreamingDiLoCo()},
    "diloco-local": {"method": DiLoCo(local_steps=1000)},
    "gloo-overlap": {"method": AllReduceSGD(), "sync_gradients": True, "all_reduce": "gloo"},
}
PHASES = ["Forward", "Backward", "Wait", "`step()`"]
"""Backward ends with the first layer's gradient, and Wait is the rest of `backward()`."""
WARM_UP, STEPS = 2, 5
TIMEOUT = 120


def transformer(quick: bool) -> nn.Module:
    torch.manual_seed(0)
    count = 1 if quick else 8
    return nn.Sequential(
        *(nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(count))
    )


def measure(name: str, quick: bool) -> torch.Tensor:
    """Return the mean milliseconds of each phase on this rank."""
    model, inputs = transformer(quick), torch.randn(1 if quick else 8, 64, 256)
    inner = torch.optim.AdamW(model.parameters(), lr=1e-4)
    marks: list[float] = []

    def mark(*_: object) -> None:
        marks.append(1e3 * time.perf_counter())

    next(model.parameters()).register_hook(mark)
    block: Any = contextlib.nullcontext(inner)
    steps = STEPS
    if name == "ddp":
        model = nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=2, gradient_as_bucket_view=True
        )
    elif name in VARIANTS:
        block = distribute(model, inner, timeout=TIMEOUT, **VARIANTS[name])
        if isinstance(method := VARIANTS[name]["method"], StreamingDiLoCo):
            steps = method.local_steps  # One whole period.
    with block as optimizer:
        dist.barrier()
        for _ in range(WARM_UP + (1 if quick else steps)):
            mark()
            loss = model(inputs).square().mean()
            mark()
            loss.backward()
            mark()
            optimizer.step()
            optimizer.zero_grad()
            mark()
        dist.barrier()
    times = torch.tensor(marks, dtype=torch.float64).view(-1, len(PHASES) + 1)
    return times[WARM_UP:].diff().mean(0)


def run_rank(
    rank: int, network: Network, names: Sequence[str], quick: bool, results: torch.Tensor
) -> None:
    os.environ.update(network.rank_environment(rank))
    keep_freed_memory()  # For all variants, so that page faults do not add noise.
    with network.hosts[rank].entered():
        dist.init_process_group("gloo", timeout=timedelta(seconds=TIMEOUT))
        for row in results[rank]:
            for index, name in enumerate(names):
                row[index] = measure(name, quick)
        dist.barrier()
        dist.destroy_process_group()


def table(names: Sequence[str], phases: np.ndarray) -> str:
    """Format milliseconds of shape (rounds, variants, phases). Ratios are taken within a round."""

    def spread(values: np.ndarray, digits: int) -> str:
        median, low, high = (f"{x:.{digits}f}" for x in np.quantile(values, [0.5, 0, 1]))
        return f"{median} ({low} to {high})"

    totals = phases.sum(axis=2).T
    header = ["Variant", "Step, ms", "Ratio to no communication", "Ratio to DDP", *PHASES]
    rows = [header, ["---"] * len(header)]
    for name, total, parts in zip(names, totals, np.median(phases, axis=0), strict=True):
        ratios = [spread(total / totals[names.index(base)], 2) for base in BASELINES]
        rows.append([name, spread(total, 0), *ratios, *(f"{part:.0f}" for part in parts)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS)[:-1])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mbit", type=int, default=500, help="bandwidth in each direction")
    parser.add_argument("--burst", default="1mb", help="token bucket size, as for tc-tbf")
    parser.add_argument("--quick", action="store_true", help="only check that the script works")
    options = parser.parse_args(arguments)
    if min(options.rounds, options.mbit) < 1:
        parser.error("--rounds and --mbit must be at least 1")
    if (reason := skip_reason()) is not None:
        sys.exit(f"overlap.py: {reason}")
    torch.set_num_threads(1)
    names, rounds = BASELINES + options.variants, 1 if options.quick else options.rounds
    results = torch.zeros(2, rounds, len(names), len(PHASES)).share_memory_()
    with Network(hosts=2, rate=f"{options.mbit}mbit", burst=options.burst) as network:
        start_processes(run_rank, (network, names, options.quick, results), 2, start_method="fork")
    print(table(names, results.mean(0).numpy()))
    megabytes = sum(p.nbytes for p in transformer(options.quick).parameters()) / 1e6
    print(f"\nSending {megabytes:.1f} MB takes at least {8e3 * megabytes / options.mbit:.0f} ms.")


if __name__ == "__main__":
    main()
