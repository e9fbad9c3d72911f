"""Unchunked ring all-reduce: each member's full vector is passed around the ring."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, mean_in_order, message_size


async def whole_ring_all_reduce(node: Node, x: Tensor, group: Group, tag: Tag = (0, 0)) -> Tensor:
    """Return the group mean of `x` (any shape) by forwarding full vectors for n-1 steps.

    Each member sends (n-1) d elements, n/2 times as many as in the chunked ring. It stores all n
    vectors and sums them in group order.
    """
    n = len(group)
    index = group.index(node.rank)
    following, preceding = group[(index + 1) % n], group[index - 1]
    vectors = [x.detach().reshape(-1)] * n
    for step in range(n - 1):
        node.send(following, Chunk(vectors[(index - step) % n], *tag))
        _, received = await node.recv(Chunk, source=preceding, tag=tag)
        vectors[(index - step - 1) % n] = received.values
    return mean_in_order(vectors).view(x.shape)


def whole_ring_price(
    links: LinkModel, hosts: Sequence[int], start_times: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `whole_ring_all_reduce`, as described at `Algorithm.price`."""
    n, size = len(hosts), message_size(values)
    finished = links.ring(hosts, start_times, [size] * n, rounds=n - 1)
    following = [(i + 1) % n for i in range(n)]
    return CollectiveCost(finished=finished.tolist(), sent=[(n - 1) * size] * n, first_to=following)


def whole_ring_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    return (n - 1) * (size / bandwidth + latency)


WHOLE_RING = Algorithm(
    run=whole_ring_all_reduce,
    mean=mean_in_order,
    price=whole_ring_price,
    seconds=whole_ring_seconds,
)
