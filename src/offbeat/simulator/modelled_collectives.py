"""Collectives whose cost is modelled analytically, without simulating their messages.

Each member of an all-reduce suspends with a `Meet`. When the last one has entered, the mean is
computed directly, and the algorithm's cost model (its *price*) says when each member resumes.

That is exact while the links carry no other traffic. Unless the cluster has timing settings (see
`timing/collectives.py`), each message is simulated instead if links are unequal, there are outages,
the members enter a "direct" all-reduce at different times, or `collectives` is "messages".
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ..collectives import Algorithm
from ..collectives.algorithm import CollectiveCost
from ..core.node import Node
from ..core.suspensions import Group, Meet, PeerLost
from ..core.trace import DELIVERED, Trace
from ..engine.clock import VirtualClock
from ..engine.scheduler import Scheduler
from ..engine.tasks import Task
from ..tensors.vectors import SMALL_BYTES
from ..util.errors import RunError
from .delivery import Post

Key = tuple[Group, tuple[int, int]]
"""Identifies a collective by its group and its tag."""
Members = dict[int, tuple[Task, Tensor, int]]
"""For each rank that has entered a collective: its task, values and entry time in nanoseconds."""


@dataclass(eq=False, repr=False)
class ModelledCollectives:
    """Tracks the collectives in progress. Each is computed and timed when its last member enters.

    Some cost models (`Algorithm.in_step`) are exact only if all members enter at the same instant.
    If any is missing at the end of that instant, all members exchange real messages instead.
    """

    algorithm: Algorithm
    clock: VirtualClock
    scheduler: Scheduler
    trace: Trace
    post: Post

    def __post_init__(self) -> None:
        self._open: dict[Key, Members] = {}
        """The collectives that are waiting for more members."""
        self._passing: dict[Key, int] = {}
        """The collectives that fell back to messages, and how many members have yet to enter."""

    def reduce(self, node: Node, meet: Meet) -> Awaitable[Tensor]:
        """Enter a collective as `node`, and return an awaitable of the mean."""
        return self._meet_or_send_messages(node, meet) if self.algorithm.in_step else meet

    async def _meet_or_send_messages(self, node: Node, meet: Meet) -> Tensor:
        mean: Any = await meet
        # None means that the collective fell back to messages.
        if mean is None:
            return await self.algorithm.run(node, meet.values, meet.group, meet.tag)
        return mean

    def meet(self, task: Task, meet: Meet) -> None:
        """Add a member to its collective, and complete the collective if it is the last."""
        key = (meet.group, meet.tag)
        if key in self._passing:
            self._fall_back_to_messages(key, [task])
            return
        members = self._open.setdefault(key, {})
        members[task.node.rank] = (task, meet.values, self.clock.now)
        if len(members) == len(meet.group):
            del self._open[key]
            self._reduce(meet.group, [members[rank] for rank in meet.group])
        elif self.algorithm.in_step and len(members) == 1:
            self.clock.at_end_of(self.clock.now, self._instant_over, key)

    def _instant_over(self, key: Key) -> None:
        """Fall back to messages if a collective is still incomplete at the end of its instant."""
        members = self._open.pop(key, None)
        if members is not None:
            group, _ = key
            self._passing[key] = len(group)
            self._fall_back_to_messages(key, [task for task, _, _ in members.values()])
            self.scheduler.drain()

    def _fall_back_to_messages(self, key: Key, tasks: list[Task]) -> None:
        """Resume members with None, which makes them run the algorithm with real messages."""
        self._passing[key] -= len(tasks)
        if self._passing[key] == 0:
            del self._passing[key]
        for task in tasks:
            self.scheduler.resume(task, None)

    def lose(self, rank: int) -> None:
        """Raise `PeerLost` in every task that waits in a collective with a departed node."""
        for key in [(group, tag) for group, tag in self._open if rank in group]:
            for task, _, _ in self._open.pop(key).values():
                self.scheduler.resume(task, error=PeerLost(rank))

    def _reduce(self, group: Group, members: list[tuple[Task, Tensor, int]]) -> None:
        """Compute the mean, record the traffic and schedule the resumption of each member."""
        values = [value for _, value, _ in members]
        shapes = {tuple(value.shape) for value in values}
        if len(shapes) > 1:
            raise RunError(
                f"all_reduce over {len(group)} nodes was given different shapes: "
                f"{', '.join(map(str, sorted(shapes)))}"
            )
        mean = self.algorithm.mean(values)
        price, entered, begun = self._price(group, members, mean)
        self.post._queues.forget_checks()
        self.post.bytes_sent += sum(price.sent)
        kind = self.trace.kind("all_reduce")
        for i, (task, _, _) in enumerate(members):
            self.post.sent_by[group[i]] += price.sent[i]
            finished = price.finished[i]
            if len(group) > 1:
                to, size = group[price.first_to[i]], price.sent[i]
                self.trace.rows["messages"].append(
                    (group[i], to, kind, size, entered[i], begun, finished, DELIVERED)
                )
            self.clock.at(finished, self._ended, (task, mean))

    def _price(
        self, group: Group, members: list[tuple[Task, Tensor, int]], mean: Tensor
    ) -> tuple[CollectiveCost, Sequence[int], int]:
        """Return the collective's cost, when each member entered, and when it began."""
        hosts = [self.post.hosts[rank] for rank in group]
        entered = [at for _, _, at in members]
        price = self.algorithm.price(self.post.network, hosts, entered, mean)
        return price, entered, self.clock.now

    def _ended(self, ended: tuple[Task, Tensor]) -> None:
        """Resume a member with the mean, which is shared if the member only reads it."""
        task, mean = ended
        is_shared = mean.nbytes > SMALL_BYTES and self._never_modifies_mean(task.node)
        # Copy the mean only now, so that the members reuse one cached block of memory.
        self.scheduler.resume(task, mean if is_shared else mean.clone())
        self.scheduler.drain()

    def _never_modifies_mean(self, node: Node) -> bool:
        """Whether the node's only task is in `apply_mean`, whose optimizer only reads the mean."""
        is_alone = len(self.scheduler.tasks.get(node.rank, ())) == 1
        return node.in_step and is_alone and getattr(node.optimizer, "only_reads", False)
