"""Direct all-reduce: each member sends its full vector to every other member."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ..core.node import Node, simulated_post
from ..core.suspensions import Group
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, mean_in_order, message_size
from .exchange import exchange


async def direct_all_reduce(node: Node, x: Tensor, group: Group, tag: Tag = (0, 0)) -> Tensor:
    """Return the group mean of `x` (any shape) using `exchange`.

    Each member sends (n-1) d elements, stores all n vectors and sums them in group order.
    """
    own = Chunk(x.detach().reshape(-1), *tag)
    if simulated_post(node) is not None:  # Real processes would only make one more copy.
        own = node.freeze(own)
    chunks = await exchange(node, own, group, tag)
    return mean_in_order([chunk.values for chunk in chunks]).view(x.shape)


def direct_price(
    links: LinkModel, hosts: Sequence[int], start_times: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `direct_all_reduce`.

    The result is exact if all members start together, so that each round's receivers are distinct.
    Otherwise, messages of two rounds may be sent to one receiver at the same instant, in an order
    that depends on the seed.
    """
    n, size = len(hosts), message_size(values)
    finished = list(start_times)
    for s in range(1, n):  # In round s, member i sends to member i + s.
        sent = [links.transfer(hosts[i], hosts[(i + s) % n], size, finished[i]) for i in range(n)]
        arrivals = [arrival for _, arrival in sent]
        finished = [max(finished[i], arrivals[(i - s) % n]) for i in range(n)]
    following = [(i + 1) % n for i in range(n)]
    return CollectiveCost(finished=finished, sent=[(n - 1) * size] * n, first_to=following)


def direct_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    return (n - 1) * (size / bandwidth + latency)


DIRECT = Algorithm(
    run=direct_all_reduce,
    mean=mean_in_order,
    price=direct_price,
    seconds=direct_seconds,
    in_step=True,
)
