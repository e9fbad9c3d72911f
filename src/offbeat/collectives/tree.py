"""Tree all-reduce: reduce and broadcast over a binomial tree."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, message_size


def children(index: int, n: int) -> list[int]:
    """Return a member's children: index + 1, + 2, + 4, ..., for steps below its lowest set bit.

    With n = 8, member 0 has the children 1, 2 and 4, member 4 has 5 and 6, and member 5 has none.
    """
    indices: list[int] = []
    bit = 1
    while index + bit < n and not index & bit:
        indices.append(index + bit)
        bit *= 2
    return indices


def parent(index: int) -> int:
    """Return the parent of a non-root member: its index with the lowest set bit cleared."""
    return index & (index - 1)


async def tree_all_reduce(node: Node, x: Tensor, group: Group, tag: Tag = (0, 0)) -> Tensor:
    """Return the group mean of `x` (any shape): reduce to the first member, then broadcast.

    Each member adds its children's sums to its vector, nearest child first, and sends the result to
    its parent. The broadcast serves the farthest child, which has the largest subtree, first.
    """
    n = len(group)
    index = group.index(node.rank)
    total = x.detach().reshape(-1).clone()
    child_indices = children(index, n)
    for child in child_indices:
        _, received = await node.recv(Chunk, source=group[child], tag=tag)
        total += received.values
    if index == 0:
        total.div_(n)
    else:
        parent_rank = group[parent(index)]
        node.send(parent_rank, Chunk(total, *tag))
        _, received = await node.recv(Chunk, source=parent_rank, tag=tag)
        total = received.values
    for child in reversed(child_indices):
        node.send(group[child], Chunk(total, *tag))
    return total.view(x.shape)


def tree_mean(values: Sequence[Tensor]) -> Tensor:
    """Compute a result bitwise identical to `tree_all_reduce` from the inputs in group order."""
    n = len(values)
    sums = [value.detach().clone() for value in values]
    # Children have higher indices, so in reverse order their sums are already complete.
    for index in reversed(range(n)):
        for child in children(index, n):
            sums[index] += sums[child]
    return sums[0].div_(n)


def tree_price(
    links: LinkModel, hosts: Sequence[int], start_times: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `tree_all_reduce`: first up the tree, then down."""
    n, size = len(hosts), message_size(values)
    ready = list(start_times)
    for index in reversed(range(n)):
        # A member receives only from its children, in the order in which they become ready.
        for child in sorted(children(index, n), key=lambda child: ready[child]):
            _, arrival = links.transfer(hosts[child], hosts[index], size, ready[child])
            ready[index] = max(ready[index], arrival)
    finished = list(ready)
    for index in range(n):
        for child in reversed(children(index, n)):
            _, finished[child] = links.transfer(hosts[index], hosts[child], size, finished[index])
    sent = [size * (len(children(i, n)) + (i > 0)) for i in range(n)]
    # The root first sends to its farthest child, and every other member to its parent.
    root_first_to = children(0, n)[-1] if n > 1 else 0
    first_to = [parent(i) if i else root_first_to for i in range(n)]
    return CollectiveCost(finished=finished, sent=sent, first_to=first_to)


def tree_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    """Return the all-reduce's time: exact if n is a power of two, and otherwise an upper bound."""
    depth = (n - 1).bit_length()  # ceil(log2(n))
    return 2 * depth * (size / bandwidth + latency)


TREE = Algorithm(
    run=tree_all_reduce,
    mean=tree_mean,
    price=tree_price,
    seconds=tree_seconds,
)
