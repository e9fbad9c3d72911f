"""All-reduce at the timed size, on any network, overlapped with the backward pass.

The *timed* model is the one that the cluster describes, which may be far larger than the model
being trained. No messages are simulated. Each bucket size is priced once on an idle network (a
`Profile`), and the buckets are then laid end to end as the backward pass produces them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from ...cluster import Cluster
from ...collectives import ALGORITHMS, BACKENDS
from ...collectives.algorithm import CollectiveCost, Tag
from ...core.node import Node
from ...core.suspensions import Group, Meet
from ...engine.tasks import Task
from ...tensors.parameters import Dense
from ..modelled_collectives import ModelledCollectives
from ..network import Outages, network_of
from .buckets import candidate_buckets
from .costs import Costs

Hosts = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Operand:
    """One member's input to an all-reduce. Times are in nanoseconds."""

    nbytes: int
    ready: int
    backward: int
    """Duration of the backward pass that produced it, or 0 if the two cannot overlap."""


@dataclass(frozen=True, slots=True)
class Profile:
    """An all-reduce that all members start at time 0 on an idle network."""

    price: CollectiveCost
    duration: int
    sent: NDArray[np.int64]
    """The bytes that each member sends."""
    busy: dict[int, int]
    """When each egress, ingress or backbone that it uses becomes free."""


class TimedCollectives(ModelledCollectives):
    """Times each all-reduce as a sequence of buckets. The mean does not depend on the buckets."""

    def __init__(self, cluster: Cluster, costs: Costs, *args: Any) -> None:
        super().__init__(*args)
        if cluster.all_reduce in BACKENDS and not cluster.uniform:
            # Use a plain ring: the all-to-all exchange that models NCCL and Gloo would overload a
            # backbone.
            self.algorithm = ALGORITHMS["ring"]
        self._staggered = cluster.uniform and not self.algorithm.in_step
        """Whether the algorithm's cost model is exact for members that start at different times."""
        self.algorithm = replace(self.algorithm, in_step=False)
        self._cluster = cluster
        self._costs = costs
        self._hosts = max(self.post.hosts) + 1  # The number of hosts.
        self._outages = Outages(cluster, self._hosts)
        self._operands = WeakTensorKeyDictionary()
        self._profiles: dict[tuple[Hosts, int], Profile] = {}
        self._candidates = (
            candidate_buckets(costs.model, cluster.bucket_size) if cluster.backward else []
        )
        self._buckets: dict[Hosts, list[int]] = {}
        self._traffic: dict[Task, tuple[int, int, int]] = {}
        """For each waiting member: the result's bytes, the transferred bytes whose processor time
        is still to be charged, and the start time."""

    def operand(self, node: Node, values: Dense, copy: Tensor, tag: Tag) -> Operand:
        """Return the size and timing of the method's `values`, of which `copy` is reduced."""
        costs = self._costs
        if node._is_barrier(tag):
            nbytes = copy.nbytes
        elif isinstance(values, Tensor):
            nbytes = costs.model.tensor_bytes(values)
        else:
            nbytes = costs.model.nbytes
        backward = costs.backward_time(node.rank, values)
        return Operand(nbytes, costs.ready(node.rank), backward)

    def enter(self, operand: Operand, meet: Meet) -> Awaitable[Tensor]:
        self._operands[meet.values] = operand
        return meet

    def _price(
        self, group: Group, members: list[tuple[Task, Tensor, int]], mean: Tensor
    ) -> tuple[CollectiveCost, Sequence[int], int]:
        """Time an all-reduce. Return its cost, each member's entry time and its start time."""
        hosts = tuple(self.post.hosts[rank] for rank in group)
        operands: list[Operand] = [self._operands.pop(values) for _, values, _ in members]
        ready = np.maximum([operand.ready for operand in operands], [at for _, _, at in members])
        backward = np.array([operand.backward for operand in operands])
        nbytes = operands[0].nbytes
        buckets = self._best_buckets(hosts, ready, backward) if backward.any() else [nbytes]
        if len(buckets) == 1 and self._staggered:
            example = self._dummy_vector(nbytes)
            price = self.algorithm.price(self.post.network, hosts, ready.tolist(), example)
            begun = int(ready.max())
        else:
            begun, end = self._schedule(hosts, buckets, ready, backward)
            price = self._reserve(hosts, buckets, end)
        if len(group) > 1:
            for (task, _, _), sent in zip(members, price.sent, strict=True):
                # A member receives as much as it sends. With overlap, `_schedule` accounts for it.
                self._traffic[task] = (nbytes, 0 if backward.any() else 2 * sent, begun)
        return price, np.minimum(ready, begun).tolist(), begun

    def _ended(self, ended: tuple[Task, Tensor]) -> None:
        """Charge a member for the processor time of the transfer, and then resume it."""
        task = ended[0]
        traffic = self._traffic.pop(task, None)
        if traffic is not None and task.outcome is None:
            nbytes, transferred, begun = traffic
            self._costs.transferred(task.node.rank, transferred, begun)
            self._costs.received(task.node.rank, nbytes)
        super()._ended(ended)

    def _best_buckets(
        self, hosts: Hosts, ready: NDArray[np.int64], backward: NDArray[np.int64]
    ) -> list[int]:
        """Return the bucket sizes that finished soonest in the group's first all-reduce.

        With "auto", return one bucket instead whenever any member would finish sooner with it.
        """
        if hosts not in self._buckets:
            self._buckets[hosts] = min(
                self._candidates,
                key=lambda buckets: self._schedule(hosts, buckets, ready, backward)[1],
            )
        buckets = self._buckets[hosts]
        if len(buckets) == 1 or self._cluster.bucket_size != "auto":
            return buckets
        whole = [sum(buckets)]
        overlapped, plain = (self._finished(hosts, b, ready, backward) for b in (buckets, whole))
        return buckets if all(overlapped <= plain) else whole

    def _finished(
        self,
        hosts: Hosts,
        buckets: list[int],
        ready: NDArray[np.int64],
        backward: NDArray[np.int64],
    ) -> NDArray[np.int64]:
        """Return when each member would finish, without occupying any link."""
        if len(buckets) == 1 and self._staggered:  # Early members need not wait for the last.
            idle = network_of(self._cluster, self._hosts)
            example = self._dummy_vector(buckets[0])
            return np.array(self.algorithm.price(idle, hosts, ready.tolist(), example).finished)
        last = self._profile(hosts, buckets[-1])
        start = self._schedule(hosts, buckets, ready, backward)[1] - last.duration
        return start + np.array(last.price.finished)

    def _schedule(
        self,
        hosts: Hosts,
        buckets: list[int],
        ready: NDArray[np.int64],
        backward: NDArray[np.int64],
    ) -> tuple[int, int]:
        """Return when the first bucket starts and the last one ends.

        A bucket starts when every member has computed it and the previous bucket has finished.
        `ready` and `backward` hold those fields of each member's `Operand`.
        """
        profiles = {size: self._profile(hosts, size) for size in set(buckets)}
        end = max(map(self.post.network.free_at, profiles[buckets[0]].busy), default=0)
        remaining = total = sum(buckets)
        starts: list[int] = []
        slowdown = 0  # How much the earlier buckets' transfers have delayed the backward pass.
        for size in buckets:
            profile = profiles[size]
            remaining -= size
            # The backward pass ends at `ready`, and produces bytes at a constant rate.
            produced = ready - backward * (remaining / total) if remaining else ready
            computed = round(produced.max())
            starts.append(max(end, computed + slowdown))
            end = self._outages.finish(hosts, starts[-1], profile.duration)
            if self._cluster.transfer_seconds:
                needed = self._costs.transfer_time(2 * int(profile.sent.max()))
                slowdown += min(needed, profile.duration)
        return starts[0], end

    def _reserve(self, hosts: Hosts, buckets: list[int], end: int) -> CollectiveCost:
        """Occupy the links for a sequence of buckets that finishes at `end`."""
        last = self._profile(hosts, buckets[-1])
        start = end - last.duration
        for side, until in last.busy.items():
            self.post.network.occupy(side, start + until)
        sent = [self._profile(hosts, size).sent * buckets.count(size) for size in set(buckets)]
        return CollectiveCost(
            finished=[start + time for time in last.price.finished],
            sent=np.sum(sent, axis=0).tolist(),
            first_to=last.price.first_to,
        )

    def _profile(self, hosts: Hosts, nbytes: int) -> Profile:
        if (hosts, nbytes) not in self._profiles:
            idle = network_of(self._cluster, self._hosts)
            price = self.algorithm.price(idle, hosts, [0] * len(hosts), self._dummy_vector(nbytes))
            free_times = enumerate(map(idle.free_at, range(idle.side_count)))
            busy = {side: until for side, until in free_times if until}
            sent = np.array(price.sent, np.int64)
            self._profiles[hosts, nbytes] = Profile(price, max(price.finished), sent, busy)
        return self._profiles[hosts, nbytes]

    def _dummy_vector(self, nbytes: int) -> Tensor:
        """Return a vector of `nbytes` bytes without allocating it."""
        model = self._costs.model
        return torch.empty(1, dtype=model.dtype).expand(-(-nbytes // model.itemsize))
