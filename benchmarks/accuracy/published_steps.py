"""Compare the step times that `offbeat plan` predicts with published measurements.

One worker is one machine at its nominal bandwidth. Latencies are assumed, except with netem.
The sources are:

- Horovod: github.com/horovod/horovod, pull request 44 and docs/benchmarks.rst.
- PyTorch's DDP benchmark: github.com/pytorch/pytorch, benchmarks/distributed/ddp at 9b26ab7b.
- DLPerf: github.com/Oneflow-Inc/DLPerf.
- PowerSGD (arXiv 1905.13727) and OpenDiLoCo (arXiv 2407.07852).
- NCCL with netem: github.com/BinhangYuan/tc_cluster_setting, Simulate_DP.md and allreduce.md.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import offbeat
from offbeat.methods import AllReduceSGD, DiLoCo

RDMA, TCP = "5us", "50us"


class Cell(NamedTuple):
    source: str
    name: str
    parameters: float
    machines: int
    gigabits: float
    latency: str
    compute: float
    measured: float
    held_out: bool = False
    """Whether the plan's constants were fixed before this measurement was consulted."""
    overlap: bool = True
    local_steps: int | None = None


def horovod() -> Iterator[Cell]:
    """Images per second on one GPU and on all, with 64 per batch and 4 GPUs per machine."""
    sizes = {"Inception V3": 23.8e6, "ResNet-101": 44.5e6, "VGG-16": 138.4e6}
    for machines, gigabits, latency, alone, together in (
        (4, 25, RDMA, (134.4, 119.4, 130.9), (2022.6, 1746.2, 1787.4)),
        (4, 25, TCP, (134.4, 119.4, 130.9), (1990.7, 1685.1, 1308.7)),
        (16, 40, TCP, (148.8, 136.0, 149.6), (7932.1, 7741.6, 6084.2)),
    ):
        for (name, size), one, total in zip(sizes.items(), alone, together, strict=True):
            times = 64 / one, 64 * 4 * machines / total
            yield Cell("Horovod", name, size, machines, gigabits, latency, *times)
    # Only the scaling efficiency is published, so the compute times are those above.
    for machines, efficiencies in ((32, (0.9, 0.9, 0.79)), (128, (0.9, 0.9, 0.68))):
        rates = (134.4, 119.4, 130.9)
        for (name, size), one, share in zip(sizes.items(), rates, efficiencies, strict=True):
            times = 64 / one, 64 / one / share
            yield Cell("Horovod", name, size, machines, 25, RDMA, *times, held_out=True)


def netem() -> Iterator[Cell]:
    """Seconds for one NCCL all-reduce, by MiB and machines, in two series of measurements."""
    first, second = list(product((256, 1024), (4, 8))), list(product((128, 256), (4, 8, 16)))
    for shapes, gigabits, latency, times in (
        (first, 5, "1ms", (0.71, 0.87, 3.15, 3.81)),
        (first, 2, "5ms", (1.77, 2.50, 7.23, 8.23)),
        (first, 1, "10ms", (4.06, 5.14, 16.87, 17.21)),
        (first, 1, "50ms", (7.57, 8.27, 29.83)),
        (second, 5, "1ms", (0.329, 0.383, 0.410, 0.655, 0.763, 0.817)),
        (second, 2, "5ms", (0.835, 0.970, 1.038, 1.650, 1.921, 2.057)),
        (second, 1, "10ms", (1.669, 1.940, 2.076, 3.298, 3.841, 4.114)),
    ):
        for (size, machines), seconds in zip(shapes, times, strict=False):
            job = f"{size} MiB", size << 18, machines, gigabits, latency, 1e-6, seconds
            yield Cell("netem", *job, held_out=shapes is second, overlap=False)


CELLS = (
    *horovod(),
    Cell("DDP", "ResNet-50", 25.6e6, 2, 400, RDMA, 0.097, 0.104),
    Cell("DDP", "ResNet-101", 44.5e6, 2, 400, RDMA, 0.162, 0.179),
    Cell("DDP", "ResNeXt-50", 25.0e6, 2, 400, RDMA, 0.145, 0.157),
    Cell("DDP", "ResNeXt-101", 88.8e6, 2, 400, RDMA, 0.415, 0.450),
    # Samples per second on one machine of 8 GPUs and on all. Overlap is assumed.
    Cell("DLPerf", "ResNet-50", 25.6e6, 4, 100, RDMA, 1024 / 2707.42, 4096 / 10032.72),
    Cell("DLPerf", "BERT-Base", 110e6, 2, 100, RDMA, 256 / 921.32, 512 / 1499.4),
    Cell("DLPerf", "BERT-Base", 110e6, 4, 100, RDMA, 256 / 921.32, 1024 / 2885.81),
    # The compute time is that of a rank-2 batch, 239 ms, minus its stated 105 ms of overhead.
    Cell("PowerSGD", "ResNet-18", 11.2e6, 8, 10, TCP, 0.134, 0.312, overlap=False),
    *netem(),
    # 67.5 minutes of compute and 300 s of all-reduce. 1.1B in float16 are 550M in float32.
    Cell("OpenDiLoCo", "1.1B", 550e6, 4, 0.127, "50ms", 8.1, 8.7, local_steps=500),
)


def planned(cell: Cell) -> offbeat.planning.Row:
    method = DiLoCo(local_steps=cell.local_steps) if cell.local_steps else AllReduceSGD()
    bandwidth = cell.gigabits * 1e9 / 8
    return offbeat.plan(
        [method],
        cluster=offbeat.Cluster(workers=cell.machines, bandwidth=bandwidth, latency=cell.latency),
        parameters=cell.parameters,
        step_seconds=cell.compute,
        overlap=cell.overlap,
        utilization=None,
        winner_map=False,
        steps=1,
    ).best


def main() -> None:
    results: dict[tuple[bool, str], list[tuple[float, bool]]] = defaultdict(list)
    print(
        "source,name,machines,gigabits,latency,held_out,compute,measured,predicted,low,high,error"
    )
    for cell in CELLS:
        row = planned(cell)
        predicted, (low, high) = row.prediction.step_seconds, row.step_range
        error = predicted / cell.measured - 1
        for source in (cell.source, "all"):
            results[cell.held_out, source].append((error, low <= cell.measured <= high))
        times = (f"{time:.3f}" for time in (cell.compute, cell.measured, predicted, low, high))
        print(*cell[:2], *cell[3:6], cell.held_out, *times, f"{error:+.1%}", sep=",")
    for (held_out, source), found in sorted(results.items()):
        errors, inside = zip(*found, strict=True)
        print(
            f"{'Held out' if held_out else 'Fitted'}, {source}: {len(found)} cells, median error "
            f"{statistics.median(map(abs, errors)):.1%}, worst {max(errors, key=abs):+.1%}, "
            f"{sum(inside)} in the range"
        )


if __name__ == "__main__":
    main()
