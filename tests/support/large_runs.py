"""An experiment whose model is large enough for shared memory."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import nn

from offbeat.cluster import Cluster
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import AllReduceSGD
from offbeat.problems import Data, Problem, Split

WIDTH = 850
"""The hidden width. It gives 2.9 MB of parameters, whose ring chunks are not multiples of 64."""


@dataclass(frozen=True, kw_only=True)
class Large(Problem):
    """Random inputs for a network that is large enough to use shared memory."""

    batch_size: int = 8
    width: int = WIDTH

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Linear(20, self.width), nn.Tanh(), nn.Linear(self.width, WIDTH), nn.Tanh(),
            nn.Linear(WIDTH, 3),
        )  # fmt: skip

    def data(self) -> Data:
        return _data()

    def loss(self, outputs, targets):
        return nn.functional.cross_entropy(outputs, targets)

    def evaluate(self, outputs, targets):
        return {"loss": self.loss(outputs, targets).item()}


@lru_cache
def _data() -> Data:
    generator = torch.Generator().manual_seed(0)

    def split(size: int) -> Split:
        inputs = torch.randn(size, 20, generator=generator)
        return Split(inputs, inputs.abs().argmax(dim=1) % 3)

    return Data(train=split(256), validation=split(64), test=split(64))


OPTIMIZERS = {
    "SGD": functools.partial(torch.optim.SGD, lr=0.05),
    "momentum": functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=1e-3),
    "fused": functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9, fused=True),
    "AdamW": functools.partial(torch.optim.AdamW, lr=1e-3),
}


def experiment(
    method: Method | None = None,
    workers: int = 2,
    *,
    optimizer="momentum",
    steps: int = 12,
    faults=(),
    problem: Problem | None = None,
    all_reduce="ring",
    **kwargs,
) -> Experiment:
    return Experiment(
        method=AllReduceSGD() if method is None else method,
        problem=Large() if problem is None else problem,
        cluster=Cluster(workers=workers, faults=faults, all_reduce=all_reduce),
        optimizer=OPTIMIZERS.get(optimizer, optimizer),
        budget=kwargs.pop("budget", Budget(samples=steps * workers * 8)),
        **kwargs,
    )
