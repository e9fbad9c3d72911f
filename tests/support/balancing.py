"""Balanced jobs whose speeds come from a fake clock, and the samples that their steps use."""

import contextlib
from unittest import mock

import torch
import torch.distributed as dist
from torch.utils.data import Dataset

from offbeat.methods import AllReduceSGD
from offbeat.real.loop.balancing import balancer
from offbeat.real.loop.balancing.settings import Balance
from tests.support.launching import job
from tests.support.paces import gathered


class Data(Dataset):
    def __init__(self, samples, seed=0):
        self.x = torch.randn(samples, 4, generator=torch.Generator().manual_seed(seed))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return {"x": self.x[index], "y": self.x[index].sum(0, keepdim=True).sin(), "index": index}


class Seen(list):
    """The indices of each of this rank's batches."""

    def add(self, indices):
        self.append(indices.tolist())


def sizes_of(seen):
    return [[*map(len, step)] for step in zip(*gathered(seen), strict=True)]


def assert_same_steps(seen, expected):
    def steps(own):
        return [
            sorted(k for part in step for k in part) for step in zip(*gathered(own), strict=True)
        ]

    assert steps(seen) == steps(expected)


class Clock:
    """Each backward pass takes `cost(step, batch_size, rank)` seconds, and waits for the others."""

    def __init__(self, cost):
        self._cost, self._steps, self._laps = cost, 0, []

    def lap(self, label):
        self._steps, self._laps = self._steps + 1, []
        if split := label[0]:
            sizes = split.sizes or [split.own] * dist.get_world_size()
            costs = [self._cost(self._steps, size, rank) for rank, size in enumerate(sizes)]
            self._laps = [((split, max(costs)), costs[dist.get_rank()])]

    def finished(self):
        return self._laps

    def close(self):
        pass


@contextlib.contextmanager
def balanced(method=None, *, cost=None, **settings):
    """Launch with `--balance-batches`. Without a method, DDP still averages the gradients."""
    clocks = mock.MagicMock()
    clocks.__getitem__.return_value = lambda device: Clock(cost)
    balance = Balance(**settings, is_launched=True)
    with (
        mock.patch.object(balancer, "BusyClock", clocks) if cost else contextlib.nullcontext(),
        job(method or AllReduceSGD(), keeps_ddp=method is None, balance=balance),
    ):
        yield
