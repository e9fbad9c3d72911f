"""Shared-memory all-reduce for members on one machine.

It uses ordinary messages. It is fast on one machine because the transport passes their buffers by
reference, and `node.runtime.concatenate` maps the received chunks as one tensor.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from ..tensors.parameters import Dense, as_flat_tensor
from ..tensors.vectors import concatenate, mean_of
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, message_size
from .exchange import exchange, exchange_each
from .ring import chunk_bounds, ring_mean

MAX_UNCHUNKED_BYTES = 2 << 20
"""If the peers' vectors total at most this many bytes, they are sent whole in one exchange."""


async def shared_all_reduce(
    node: Node, x: Dense, group: Group, tag: Tag = (0, 0), *, read_only: bool = False
) -> Tensor:
    """Return the group mean of `x` (any shape) using all-to-all exchanges.

    Each member receives its chunk of d/n elements from all others, sums it and broadcasts the mean.
    This sends as many bytes as the ring, without forwarding. Small vectors are all-gathered and
    summed by every member instead. The result is bitwise identical to `ring_all_reduce`. With
    `read_only`, the caller must not modify it.
    """
    if len(group) == 1:
        return as_flat_tensor(x).detach().clone()
    if is_unchunked(len(group), x.nbytes):
        mean = await _reduce_whole(node, x, group, tag)
    else:
        mean = await _reduce_by_chunks(node, x, group, tag, read_only)
    # Call `view` only if needed, because it takes as long as summing small vectors.
    return mean if mean.shape == x.shape else mean.view(x.shape)


async def _reduce_whole(node: Node, x: Dense, group: Group, tag: Tag) -> Tensor:
    """All-gather the vectors, and sum each chunk locally in the order of the ring."""
    n, values = len(group), as_flat_tensor(x)
    if values.dim() != 1 or values.requires_grad:
        values = values.detach().reshape(-1)
    vectors = [chunk.values for chunk in await exchange(node, Chunk(values, *tag), group, tag)]
    if n == 2:  # The sum of two terms does not depend on their order.
        return mean_of(vectors)
    mean = torch.empty_like(values)
    bounds = chunk_bounds(len(values), n)
    for first, (start, stop) in enumerate(pairwise(bounds)):  # Chunk i is summed from member i on.
        span = slice(start, stop)
        mean_of([v[span] for v in vectors[first:] + vectors[:first]], out=mean[span])
    return mean


async def _reduce_by_chunks(
    node: Node, x: Dense, group: Group, tag: Tag, read_only: bool
) -> Tensor:
    """Reduce-scatter, then all-gather. Only the chunks that are sent are concatenated."""
    n, index = len(group), group.index(node.rank)
    bounds = chunk_bounds(math.prod(x.shape), n)
    chunks = [parts_of(x, start, stop) for start, stop in pairwise(bounds)]
    own_parts = chunks[index]
    # This member's own entry is never sent, so any tensor serves as its placeholder.
    outgoing = [
        concatenate_for_sending(node, parts, at=start) if parts is not own_parts else own_parts[0]
        for parts, start in zip(chunks, bounds, strict=False)
    ]
    received = await exchange_each(node, [Chunk(part, *tag) for part in outgoing], group, tag)
    others = [chunk.values for chunk in received[index + 1 :] + received[:index]]
    start, stop = bounds[index : index + 2]
    # Reducing in place into a received buffer is faster than writing to a separate one.
    in_place = n == 2 and node.runtime.is_given(others[0])
    mean = others[0] if in_place else node.runtime.buffer(own_parts[0], stop - start, at=start)
    offset = 0
    for part in own_parts:
        span = slice(offset, offset + len(part))
        mean_of([part, *(other[span] for other in others)], out=mean[span])
        offset = span.stop
    means = await exchange(node, Chunk(mean, *tag), group, tag)
    return node.runtime.concatenate([chunk.values for chunk in means], read_only)


def parts_of(x: Dense, start: int, stop: int) -> list[Tensor]:
    """Return consecutive flat views that cover the elements from `start` to `stop`."""
    return [x.detach().reshape(-1)[start:stop]] if isinstance(x, Tensor) else x.parts(start, stop)


def concatenate_for_sending(node: Node, parts: Sequence[Tensor], at: int = 0) -> Tensor:
    """Concatenate flat tensors in a buffer that can be sent to one member without another copy.

    The receiver then owns the buffer and may write to it. A single part that can already be sent
    is returned as is, and stays the sender's. `at` is the parts' offset in the whole vector.
    """
    if len(parts) == 1 and node.runtime.is_ready(parts[0]):
        return parts[0]
    size = sum(len(part) for part in parts)
    out = node.runtime.buffer(parts[0], size, at=at, given=True)
    return concatenate(parts, size, out)


def is_unchunked(n: int, nbytes: float) -> bool:
    """Return whether n members exchange vectors of this size in bytes without chunking."""
    return (n - 1) * nbytes <= MAX_UNCHUNKED_BYTES


def shared_price(
    links: LinkModel, hosts: Sequence[int], start_times: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `shared_all_reduce`. Exact if all members start together."""
    n, size = len(hosts), message_size(values)
    finished = list(start_times)
    sent = [0] * n

    def time_all_to_all(sizes: Sequence[Sequence[int]]) -> None:
        """Time an all-to-all in which member i sends `sizes[i][j]` bytes to member j."""
        for s in range(1, n):
            arrivals = [0] * n
            for i in range(n):
                to = (i + s) % n
                _, arrivals[to] = links.transfer(hosts[i], hosts[to], sizes[i][to], finished[i])
                sent[i] += sizes[i][to]
            finished[:] = map(max, finished, arrivals)

    if is_unchunked(n, values.nbytes):
        time_all_to_all([[size] * n] * n)
    else:
        bounds = chunk_bounds(values.numel(), n)
        chunks = [message_size(values, end - start) for start, end in pairwise(bounds)]
        time_all_to_all([chunks] * n)  # Reduce-scatter: everyone sends chunk j to member j.
        time_all_to_all([[chunk] * n for chunk in chunks])  # All-gather: i sends chunk i to all.
    return CollectiveCost(finished=finished, sent=sent, first_to=[(i + 1) % n for i in range(n)])


def shared_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    if is_unchunked(n, size):
        return (n - 1) * (size / bandwidth + latency)
    return 2 * (n - 1) * (size / n / bandwidth + latency)


SHARED = Algorithm(
    run=shared_all_reduce,
    mean=ring_mean,
    price=shared_price,
    seconds=shared_seconds,
    in_step=True,
)
