"""Make stacked vectors cost the simulated network as much as one replica's vectors.

A stacked vector holds several copies of the model (*replicas*), each of which stands for a separate
run. Each run's times and byte counts must equal those that it would have on its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from torch import Tensor

from ..collectives.algorithm import Chunk, Tag, mean_in_order
from ..core.messages import Codec
from ..core.node import Node
from ..core.suspensions import Group

Key = tuple[Group, Tag]
AllReduce = Callable[[Node, Tensor, Group, Tag], Awaitable[Tensor]]


def message_size(replicas: int, codec: Codec, message: Any) -> int:
    """Return the bytes of one replica's message. Floating-point tensors are stacked."""
    if type(message) is Chunk:  # Part of a placeholder; see `Reductions`.
        return codec.size(message)
    size = codec.header.size
    for name in codec.tensors:
        tensor: Tensor = getattr(message, name)
        size += tensor.nbytes // replicas if tensor.is_floating_point() else tensor.nbytes
    return size


class Reductions:
    """Averages stacked vectors directly, while the network reduces a placeholder.

    The placeholder has one replica's length. A ring would cut the stacked vector at other places,
    and its chunks would differ in size from those of a single run.

    `all_reduce` and `read` are the base simulation's methods. Each mean is passed through `read`,
    which records it so that a run can resume from a checkpoint.
    """

    def __init__(self, replicas: int, all_reduce: AllReduce, read: Callable[..., Tensor]) -> None:
        self._replicas = replicas
        self._all_reduce = all_reduce
        self._read = read
        self._open: dict[Key, dict[int, Tensor]] = {}
        """The vectors contributed so far to each all-reduce, by rank."""
        self._means: dict[Key, list[Tensor]] = {}
        """Each mean, once for every member that has not received it yet."""

    def start(self, node: Node, values: Tensor, group: Group, tag: Tag) -> Awaitable[Tensor]:
        """Contribute `values` to an all-reduce, and return an awaitable of the group's mean."""
        if node._is_barrier(tag):  # A barrier's tensor is not stacked.
            return self._all_reduce(node, values, group, tag)
        contributions = self._open.setdefault((group, tag), {})
        contributions[node.rank] = values.clone()
        if len(contributions) == len(group):
            del self._open[group, tag]
            mean = mean_in_order([contributions.pop(rank) for rank in group])
            self._means[group, tag] = [mean] * len(group)
        placeholder = values.new_zeros(values.numel() // self._replicas)
        return self._finish((group, tag), self._all_reduce(node, placeholder, group, tag))

    async def _finish(self, key: Key, transfer: Awaitable[Tensor]) -> Tensor:
        await transfer
        return self._read(self._take, key)

    def _take(self, key: Key) -> Tensor:
        mean = self._means[key].pop()
        if not self._means[key]:
            del self._means[key]
        return mean.clone()
