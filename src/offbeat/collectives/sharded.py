"""Sharded optimizer step: each member reduces and updates one shard of shared parameters.

In a single-machine `run` of a large model, the workers can keep one copy of the parameters in
shared memory. `Host.apply_mean` then calls this instead of an all-reduce and a full step.
"""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Gradient, Group
from ..tensors.vectors import mean_of
from .algorithm import Chunk, Tag
from .exchange import exchange, exchange_each
from .ring import chunk_bounds
from .shared import concatenate_for_sending, parts_of


async def sharded_step(node: Node, gradient: Gradient, group: Group, tag: Tag) -> None:
    """Step the parameters x, which all members share in memory, with the mean gradient.

    Once a member has its shard of every gradient, no member is reading x, so it updates that shard.
    x is consistent again when all members have confirmed their updates. The result is bitwise
    identical to the ring. The number and order of messages match `shared_all_reduce`.
    """
    spans = node.layout.even_spans(len(group))
    index = group.index(node.rank)
    shards = [parts_of(gradient.dense, span.start, span.stop) for span in spans]
    own_pieces = shards[index]
    # This member's own entry is never sent, so any tensor serves as its placeholder.
    outgoing = [
        own_pieces[0] if pieces is own_pieces else concatenate_for_sending(node, pieces)
        for pieces in shards
    ]
    received = await exchange_each(node, [Chunk(part, *tag) for part in outgoing], group, tag)
    others = [chunk.values for chunk in received[index + 1 :] + received[:index]]
    # If the peer has transferred ownership of its buffer, reduce into it in place.
    in_place = len(group) == 2 and node.runtime.is_given(others[0])
    mean = others[0] if in_place else torch.empty_like(others[0])
    _reduce_shard(own_pieces, others, mean, index, spans[index], node.layout.size)
    node._step(mean, (gradient.version,))  # Its optimizer updates only this member's shard.
    empty = mean.new_empty(0)
    del received, others, mean  # Release the buffers borrowed from the peers.
    await exchange(node, Chunk(empty, *tag), group, tag)  # Wait until all shards are updated.


def _reduce_shard(
    pieces: list[Tensor], others: list[Tensor], mean: Tensor, index: int, shard: slice, size: int
) -> None:
    """Write the mean of one shard, adding each element's terms in the same order as the ring.

    The ring cuts the vector into n chunks, and starts the sum of chunk c at member c. Shards have
    other boundaries, so each overlap of a piece with a chunk is summed separately.

    Args:
        pieces: This member's gradient for the shard, in consecutive pieces.
        others: The other members' gradients for it, in ring order after this member.
        index: This member's position in the group.
        shard: The shard's range in the whole vector of `size` elements.
    """
    n = len(others) + 1
    start = shard.start
    for piece in pieces:
        for chunk, (first, last) in enumerate(pairwise(chunk_bounds(size, n))):
            low, high = max(first, start), min(last, start + len(piece))
            if low < high:
                span = slice(low - shard.start, high - shard.start)
                terms = [piece[low - start : high - start], *(other[span] for other in others)]
                shift = (chunk - index) % n  # The position in `terms` of member `chunk`.
                mean_of(terms[shift:] + terms[:shift], out=mean[span])
        start += len(piece)
