"""Tree all-reduce: reduce and broadcast over a binomial tree."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, message_size


def children(here: int, n: int) -> list[int]:
    """Return a member's children: here + 1, + 2, + 4, ..., for steps below its lowest set bit."""
    below: list[int] = []
    bit = 1
    while here + bit < n and not here & bit:
        below.append(here + bit)
        bit *= 2
    return below


def parent(here: int) -> int:
    """Return the parent of a non-root member: its index with the lowest set bit cleared."""
    return here & (here - 1)


async def tree_all_reduce(node: Node, x: Tensor, group: Group, tag: Tag = (0, 0)) -> Tensor:
    """Return the group mean of `x` (any shape): reduce to the first member, then broadcast.

    Each member adds its children's sums to its vector, nearest child first, and sends the result to
    its parent. The broadcast serves the farthest child, which has the largest subtree, first.
    """
    n = len(group)
    here = group.index(node.rank)
    total = x.detach().reshape(-1).clone()
    below = children(here, n)
    for child in below:
        _, received = await node.recv(Chunk, source=group[child], tag=tag)
        total += received.values
    if here == 0:
        total.div_(n)
    else:
        above = group[parent(here)]
        node.send(above, Chunk(total, *tag))
        _, received = await node.recv(Chunk, source=above, tag=tag)
        total = received.values
    for child in reversed(below):
        node.send(group[child], Chunk(total, *tag))
    return total.view(x.shape)


def tree_mean(values: Sequence[Tensor]) -> Tensor:
    """Compute a result bitwise identical to `tree_all_reduce` from the inputs in group order."""
    n = len(values)
    sums = [value.detach().clone() for value in values]
    # Children have higher indices, so in reverse order their sums are already complete.
    for here in reversed(range(n)):
        for child in children(here, n):
            sums[here] += sums[child]
    return sums[0].div_(n)


def tree_price(
    lines: LinkModel, hosts: Sequence[int], entered: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `tree_all_reduce`: first up the tree, then down."""
    n, size = len(hosts), message_size(values)
    ready = list(entered)
    for here in reversed(range(n)):
        # A member receives only from its children, in the order in which they become ready.
        for child in sorted(children(here, n), key=lambda child: ready[child]):
            _, arrival = lines.transfer(hosts[child], hosts[here], size, ready[child])
            ready[here] = max(ready[here], arrival)
    finished = list(ready)
    for here in range(n):
        for child in reversed(children(here, n)):
            _, finished[child] = lines.transfer(hosts[here], hosts[child], size, finished[here])
    sent = [size * (len(children(i, n)) + (i > 0)) for i in range(n)]
    # The root first sends to its farthest child, and every other member to its parent.
    root_first_to = children(0, n)[-1] if n > 1 else 0
    first_to = [parent(i) if i else root_first_to for i in range(n)]
    return CollectiveCost(finished=finished, sent=sent, first_to=first_to)


def tree_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    """Exact where n is a power of two, at most that otherwise."""
    return 2 * (n - 1).bit_length() * (size / bandwidth + latency)


TREE = Algorithm(
    run=tree_all_reduce,
    mean=tree_mean,
    price=tree_price,
    seconds=tree_seconds,
)
