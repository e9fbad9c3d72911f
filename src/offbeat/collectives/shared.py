"""Shared-memory all-reduce for members on one machine."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from ..tensors.parameters import Dense, joined
from ..tensors.vectors import concatenate, mean_of
from .algorithm import Algorithm, Chunk, Lines, Price, Tag, message_size
from .exchange import exchange, exchange_each
from .ring import chunk_bounds, ring_mean

WHOLE = 2 << 20
"""Bytes of the others' vectors up to which everyone reads them all: half as many waits."""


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
        return joined(x).detach().clone()
    if is_whole(len(group), x.nbytes):
        mean = await _reduce_whole(node, x, group, tag)
    else:
        mean = await _reduce_by_chunks(node, x, group, tag, read_only)
    # Views take torch as long as the sum of small vectors.
    return mean if mean.shape == x.shape else mean.view(x.shape)


async def _reduce_whole(node: Node, x: Dense, group: Group, tag: Tag) -> Tensor:
    n, values = len(group), joined(x)
    if values.dim() != 1 or values.requires_grad:
        values = values.detach().reshape(-1)
    vectors = [chunk.values for chunk in await exchange(node, Chunk(values, *tag), group, tag)]
    if n == 2:  # Two terms have one sum, whichever comes first.
        return mean_of(vectors)
    mean = torch.empty_like(values)
    bounds = chunk_bounds(len(values), n)
    for first, span in enumerate(itertools.starmap(slice, pairwise(bounds))):
        mean_of([v[span] for v in vectors[first:] + vectors[:first]], out=mean[span])
    return mean


async def _reduce_by_chunks(
    node: Node, x: Dense, group: Group, tag: Tag, read_only: bool
) -> Tensor:
    """Of a vector in pieces only what the others read is joined."""
    n, here = len(group), group.index(node.rank)
    bounds = chunk_bounds(math.prod(x.shape), n)
    chunks = [parts_of(x, start, stop) for start, stop in pairwise(bounds)]
    own = chunks[here]
    outgoing = [
        joined_to_send(node, parts, at=start) if parts is not own else own[0]
        for parts, start in zip(chunks, bounds, strict=False)
    ]
    received = await exchange_each(node, [Chunk(part, *tag) for part in outgoing], group, tag)
    others = [chunk.values for chunk in received[here + 1 :] + received[:here]]
    start, stop = bounds[here : here + 2]
    # Memory that is read and written costs less than some that is read and other that is written.
    given = n == 2 and node.runtime.is_given(others[0])
    mean = others[0] if given else node.runtime.buffer(own[0], stop - start, at=start)
    done = 0
    for part in own:
        span = slice(done, done + len(part))
        mean_of([part, *(other[span] for other in others)], out=mean[span])
        done = span.stop
    means = await exchange(node, Chunk(mean, *tag), group, tag)
    return node.runtime.concatenate([chunk.values for chunk in means], read_only)


def parts_of(x: Dense, start: int, stop: int) -> list[Tensor]:
    """Flat views, one after the other, of what lies from `start` to `stop`."""
    return [x.detach().reshape(-1)[start:stop]] if isinstance(x, Tensor) else x.parts(start, stop)


def joined_to_send(node: Node, parts: Sequence[Tensor], at: int = 0) -> Tensor:
    """Flat tensors one after the other, to be sent to one member without a further copy.

    That one may write to them, unless they were where they had to be before. `at` is where they
    begin in the whole.
    """
    if len(parts) == 1 and node.runtime.is_ready(parts[0]):
        return parts[0]
    size = sum(len(part) for part in parts)
    out = node.runtime.buffer(parts[0], size, at=at, given=True)
    return concatenate(parts, size, out)


def is_whole(n: int, nbytes: float) -> bool:
    """Return whether n members exchange vectors of this size in bytes without chunking."""
    return (n - 1) * nbytes <= WHOLE


def shared_price(
    lines: Lines, hosts: Sequence[int], entered: Sequence[int], values: Tensor
) -> Price:
    """Exact where all enter at one instant, as that of the direct all-reduce is."""
    n, size = len(hosts), message_size(values)
    finished = list(entered)
    sent = [0] * n

    def exchange(sizes: Sequence[Sequence[int]]) -> None:
        """`sizes[i][j]`: of the message of member i to member j."""
        for s in range(1, n):
            ended = [0] * n
            for i in range(n):
                to = (i + s) % n
                _, ended[to] = lines.transfer(hosts[i], hosts[to], sizes[i][to], finished[i])
                sent[i] += sizes[i][to]
            finished[:] = map(max, finished, ended)

    if is_whole(n, values.nbytes):
        exchange([[size] * n] * n)
    else:
        bounds = chunk_bounds(values.numel(), n)
        chunks = [message_size(values, end - start) for start, end in pairwise(bounds)]
        exchange([chunks] * n)
        exchange([[chunk] * n for chunk in chunks])
    return Price(finished=finished, sent=sent, first_to=[(i + 1) % n for i in range(n)])


def shared_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    if is_whole(n, size):
        return (n - 1) * (size / bandwidth + latency)
    return 2 * (n - 1) * (size / n / bandwidth + latency)


SHARED = Algorithm(
    run=shared_all_reduce,
    mean=ring_mean,
    price=shared_price,
    seconds=shared_seconds,
    in_step=True,
)
