"""Averaging of compressed vectors.

Q(x) is x after compression and decompression. The residual x - Q(x) is what compression lost,
which a method with error feedback adds to its next vector.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise

import torch
from torch import Tensor

from ..compression import BlockTopK, Compressed, Compressor, compress, decompress
from ..core.costs import charge
from ..core.messages import message
from ..core.node import Node
from ..core.suspensions import Group
from ..tensors.parameters import Layout
from .algorithm import Tag, mean_in_order
from .exchange import exchange, exchange_each
from .ring import chunk_bounds
from .unused import exchange_with_unused


@message
class CompressedVector:
    """The fields of a `Compressed`, with the tag of the collective that sends it."""

    coded: Tensor
    side: Tensor
    key: int
    sequence: int

    @property
    def tag(self) -> Tag:
        return (self.key, self.sequence)


async def compressed_mean(
    node: Node,
    x: Tensor,
    compressor: Compressor,
    layout: Layout,
    group: Group,
    tag: Tag,
    residual: Tensor | None = None,
) -> Tensor:
    """Return the group mean of Q(x), summed in the dtype of `x` (d,), which follows `layout`.

    Members all-gather their compressed vectors. Each uses its own Q(x) instead of x, so all members
    compute the same mean. If given, `residual` (d,) receives x - Q(x).
    """
    messages = await exchange(node, _encode(node, compressor, x, layout, tag), group, tag)
    vectors = [_decode(node, compressor, each, layout) for each in messages]
    if residual is not None:
        torch.sub(x, vectors[group.index(node.rank)], out=residual)
    return mean_in_order(vectors)


async def scattered_mean(
    node: Node,
    x: Tensor,
    compressor: Compressor,
    layout: Layout,
    group: Group,
    tag: Tag,
    residual: Tensor | None = None,
) -> Tensor:
    """Like `compressed_mean`, but each member sends 2(n-1)/n compressed vectors instead of n-1.

    Member i averages its own chunk i with the others' compressed ones, and sends the compressed
    mean to all. If given, `residual` (d,) receives what this member's two compressions lost, such
    that the result plus the members' mean residual is the exact mean of `x`.
    """
    n, index = len(group), group.index(node.rank)
    spans = [slice(*ends) for ends in pairwise(chunk_bounds(len(x), n))]
    layouts = _chunk_layouts(layout, n)
    unsent = CompressedVector(x[:0], x[:0], *tag)  # A placeholder for this member's own chunk.
    outgoing = [
        unsent if i == index else _encode(node, compressor, x[span], layouts[i], tag)
        for i, span in enumerate(spans)
    ]
    received = await exchange_each(node, outgoing, group, tag)
    chunk_mean = mean_in_order(
        [
            x[spans[index]] if each is unsent else _decode(node, compressor, each, layouts[index])
            for each in received
        ]
    )
    means = await exchange(
        node, _encode(node, compressor, chunk_mean, layouts[index], tag), group, tag
    )
    mean = torch.cat(
        [_decode(node, compressor, *pair) for pair in zip(means, layouts, strict=True)]
    )
    if residual is not None:
        for i, span in enumerate(spans):
            if i == index:
                # Only this member keeps the error of compressing the mean, so scale it by n.
                residual[span] = n * (chunk_mean - mean[span])
            else:
                residual[span] = x[span] - _decode(node, compressor, outgoing[i], layouts[i])
    return mean


async def sparse_mean(node: Node, x: Tensor, compressor: BlockTopK) -> tuple[Tensor, Tensor]:
    """All-gather a sparse Q(x), and return the mean and x - Q(x), all of shape (d,).

    Each entry is averaged over only those workers whose Q(x) includes it.
    """
    mean, residual, _ = await sparse_mean_of_used(node, x, compressor, ())
    return mean, residual


async def sparse_mean_of_used(
    node: Node, x: Tensor, compressor: BlockTopK, unused: Sequence[int]
) -> tuple[Tensor, Tensor, list[int]]:
    """Like `sparse_mean`, but also return which of the `unused` parameters no worker used."""
    compressed = compress(node, compressor, x, node.layout)
    residual = x - decompress(node, compressor, compressed, node.layout)
    messages, skipped = await exchange_with_unused(node, compressor, compressed, unused)
    for _ in messages[1:]:  # Count the simulated time to decompress each peer's message.
        charge(node, "decompress")
    return compressor.mean_of_senders(messages, node.layout), residual, skipped


def _encode(
    node: Node, compressor: Compressor, x: Tensor, layout: Layout, tag: Tag
) -> CompressedVector:
    compressed = compress(node, compressor, x, layout)
    return CompressedVector(compressed.coded, compressed.side, *tag)


def _decode(node: Node, compressor: Compressor, sent: CompressedVector, layout: Layout) -> Tensor:
    return decompress(node, compressor, Compressed(sent.coded, sent.side), layout)


@lru_cache(maxsize=64)
def _chunk_layouts(layout: Layout, chunks: int) -> list[Layout]:
    """Return the layout of each chunk, with a flat tensor for each parameter that it overlaps."""
    layouts: list[Layout] = []
    for start, stop in pairwise(chunk_bounds(layout.size, chunks)):
        overlaps = (min(stop, span.stop) - max(start, span.start) for span in layout.spans)
        shapes = tuple((size,) for size in overlaps if size > 0) or ((0,),)
        layouts.append(Layout(tuple(map(str, range(len(shapes)))), shapes))
    return layouts
