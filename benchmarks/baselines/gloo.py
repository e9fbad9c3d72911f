"""torch.distributed over gloo: DistributedDataParallel, and all_reduce by itself."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.groups import Place, Step
from benchmarks.common.workloads import Optimizer, RandomData, minibatches


@contextmanager
def ddp(place: Place, problem: RandomData) -> Generator[Step]:
    """Yield a step of the DDP tutorial's loop, with gradients that are views of the buckets."""
    with place.join_gloo():
        model = DistributedDataParallel(problem.model(), gradient_as_bucket_view=True)
        optimizer = Optimizer(model.parameters())
        draw = minibatches(problem, place.rank)

        def step() -> None:
            inputs, targets = draw()
            optimizer.zero_grad()
            problem.loss(model(inputs), targets).backward()
            optimizer.step()

        yield step


@contextmanager
def all_reduce(place: Place, count: int) -> Generator[Step]:
    """Yield a step that sums `count` float32 numbers across the processes, in place."""
    with place.join_gloo():
        values = torch.zeros(count)

        def step() -> None:
            dist.all_reduce(values)

        yield step
