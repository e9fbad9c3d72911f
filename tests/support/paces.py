"""Controlled progress: ranks take turns as if each had a fixed time per batch."""

import math
import sys

import torch.distributed as dist

from tests.support.hosts import wait_until
from tests.support.runtime import JobStore


class Pace:
    """A virtual clock per rank. Only the rank whose clock is earliest may continue.

    Creating it is a collective.
    """

    def __init__(self, costs):
        self.rank, self.costs, self.now = dist.get_rank(), costs, 0
        self.store = dist.distributed_c10d._get_default_store()
        self.keys = [f"pace/{rank}" for rank in range(len(costs))]
        self._restart()

    def work(self):
        """Spend the time of one batch, and wait until the other ranks have got that far."""
        self.now += self.costs[self.rank]
        self.store.set(self.keys[self.rank], str(self.now))
        wait_until(self._may_continue, 60)

    def _may_continue(self):
        return (
            min(map(float, self.store.multi_get(self.keys))) >= self.now and not self._is_behind()
        )

    def _is_behind(self):
        earlier = self.keys[: self.rank]
        return bool(earlier) and self.now in map(float, self.store.multi_get(earlier))

    def stop(self):
        self.store.set(self.keys[self.rank], str(math.inf))

    def barrier(self):
        self.stop()
        self._restart()

    def _restart(self):
        dist.barrier()
        self.now = 0
        self.store.set(self.keys[self.rank], "0")
        dist.barrier()


def keep_store_near():
    """Make shared loops claim nothing ahead, however long a busy machine delays the store."""
    sys.modules[JobStore.__module__].NEAR = math.inf


def gathered(value):
    dist.all_gather_object(values := [None] * dist.get_world_size(), value)
    return values
