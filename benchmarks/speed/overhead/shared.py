"""Step time and memory of `offbeat.run` with and without one shared copy of the parameters.

AllReduceSGD workers train with fused optimizers. Without sharing, they use the shared-memory
all-reduce and each updates its own copy. Memory is the proportional set size (PSS) of the workers
and the fork server halfway through the run, plus the coordinator's part of their shared memory. The
coordinator's private memory is left out, because this process keeps memory from earlier runs.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import statistics
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

import offbeat
from benchmarks.common import ours
from benchmarks.common.figures import Part
from benchmarks.common.workloads import Optimizer, RandomData
from offbeat.methods import AllReduceSGD
from offbeat.real.processes.coordination import membership, shared_model

ADAMW = functools.partial(torch.optim.AdamW, fused=True)
WORKLOADS = {
    "MLP, SGD, 2 workers": ("mlp", Optimizer, 2),
    "MLP, AdamW, 2 workers": ("mlp", ADAMW, 2),
    "MLP, AdamW, 4 workers": ("mlp", ADAMW, 4),
    "matrix, AdamW, 2 workers": ("matrix", ADAMW, 2),
}
"""The MLP has 23 MB of parameters, and the matrix 100 MB."""
SECONDS = 3.0
"""The length of each run."""


def measure(*, rounds: int, quick: bool) -> list[Part]:
    times = Part(name="shared step", title="Step of AllReduceSGD, ms")
    memory = Part(name="shared memory", title="Total PSS of the same runs, MB")
    names = list(WORKLOADS)[: 1 if quick else None]
    variants = [(name, mode) for name in names for mode in ("separate", "shared")]
    shuffled = random.Random(0)
    for _ in range(rounds):
        for name, mode in shuffled.sample(variants, len(variants)):
            step, size = _run(*WORKLOADS[name], 0.3 if quick else SECONDS, share=mode == "shared")
            times.add(f"{name}, {mode}", step)
            memory.add(f"{name}, {mode}", size)
    for part in (times, memory):
        for name in names:
            ratio = part.median(f"{name}, separate") / part.median(f"{name}, shared")
            part.compare(f"{name}, separate / shared", ratio)
    return [times, memory]


def _run(
    network: str, optimizer: Any, workers: int, seconds: float, *, share: bool
) -> tuple[float, float]:
    """Return the median step time in ms and the total PSS in MB."""
    sizes: list[float] = []
    sampler = threading.Timer(seconds / 2, lambda: sizes.append(_total_size()))

    def may_share(setup: Any) -> bool:
        assert shared_model.may_share(setup), "this workload does not share its parameters"
        return share

    with mock.patch.object(membership, "may_share", may_share):
        run = offbeat.run(
            AllReduceSGD(),
            RandomData(network=network),
            cluster=offbeat.Cluster(workers=workers),
            optimizer=optimizer,
            budget=offbeat.Budget(seconds=seconds),
            evaluate_every=ours.NEVER,
            # The first evaluation marks the start of training.
            progress=lambda row: sampler.ident or sampler.start(),
        )
    if run.error is not None:
        raise RuntimeError(run.error)
    sampler.join()
    rows = run.trace.gradients
    steps = np.diff(np.sort(rows["start_ns"][rows["node"] == 0])) / 1e6
    return statistics.median(steps.tolist() or [1e3 * run.seconds]), sizes[0]


def _total_size() -> float:
    own = _size(os.getpid(), "Pss_Shmem:")
    return own + sum(_size(pid, "Pss:") for pid in _descendants(os.getpid()))


def _size(pid: int, field: str) -> float:
    """Return a field of a process's memory summary in MB, or 0 if the process has exited."""
    with contextlib.suppress(OSError, IndexError):
        summary = Path(f"/proc/{pid}/smaps_rollup").read_text()
        return int(summary.split(field)[1].split()[0]) * 1024 / 1e6
    return 0.0


def _descendants(pid: int) -> list[int]:
    children: list[int] = []
    with contextlib.suppress(OSError):  # The process may have exited.
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            children += map(int, path.read_text().split())
    return [*children, *(found for child in children for found in _descendants(child))]
