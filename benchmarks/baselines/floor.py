"""The lower bound: processes train concurrently without communicating, and retain freed memory."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import torch

from benchmarks.common.groups import Place, Step
from benchmarks.common.workloads import Optimizer, RandomData, plain_step
from offbeat.system.allocator import keep_freed_memory


@contextmanager
def alone(place: Place, problem: RandomData) -> Generator[Step]:
    """Yield a step of a plain PyTorch loop, with offbeat's allocator settings."""
    keep_freed_memory()
    model = problem.model()
    optimizer = Optimizer(model.parameters())
    yield plain_step(problem, model, optimizer, place.rank)


@contextmanager
def copy(place: Place, count: int) -> Generator[Step]:
    """Yield a step that copies `count` float32 numbers between two preallocated tensors."""
    source, target = torch.ones(count), torch.zeros(count)

    def step() -> None:
        target.copy_(source)

    yield step
