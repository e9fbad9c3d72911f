"""Split an all-reduce into smaller ones, called buckets, under `distribute`.

Gradient buckets let communication overlap with the backward pass, as in DDP. `reduce_in_buckets`
instead limits the temporary memory for a large model. `offbeat plan` times the same buckets.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from itertools import pairwise

from torch import Tensor

from ..core.node import Node
from ..tensors.parameters import Dense
from ..tensors.vectors import concatenate
from .ring import chunk_bounds
from .shared import parts_of

LARGE_MODEL_BYTES = 128 << 20
"""The model size in bytes from which saving memory matters more than avoiding copies."""
BUCKET_BYTES = 8 << 20
"""The target size in bytes of a bucket of `reduce_in_buckets`, for up to eight members."""
MAX_BUCKETS = 32
MIN_GRADIENT_BUCKET = 1 << 20
"""The minimum size of a gradient bucket in bytes. Small buckets start communication early."""
MIN_BACKEND_BUCKET = 4 << 20
"""The minimum size of a gradient bucket for Gloo and NCCL."""
MAX_GRADIENT_BUCKETS = 64
BUCKETS_IN_FLIGHT = 8
"""The number of gradient buckets that are reduced at once, which hides their latency."""


def gradient_bucket_size(nbytes: int, *, on_backend: bool) -> int:
    """Return the bytes of each bucket that is reduced during the backward pass."""
    minimum = MIN_BACKEND_BUCKET if on_backend else MIN_GRADIENT_BUCKET
    return max(minimum, nbytes // MAX_GRADIENT_BUCKETS)


def bucket_count(nbytes: float, members: int, streams: int = 1) -> int:
    """Return the number of buckets. Larger groups use fewer, as each pays the ring's latency.

    Args:
        streams: The TCP connections per peer on the longest link. A bucket must fill them all.
    """
    size = BUCKET_BYTES * max(1, members / 8) * streams
    return max(1, min(MAX_BUCKETS, math.ceil(nbytes / size)))


async def reduce_in_buckets(
    node: Node,
    x: Dense,
    members: int,
    all_reduce: Callable[[Tensor], Awaitable[Tensor]],
    streams: int = 1,
) -> None:
    """Replace the contiguous `x` with its mean over `members` nodes, with little extra memory.

    Each bucket takes one slice from every chunk of the ring. Elements are therefore summed in the
    same order as in a single all-reduce, and the result is bitwise identical.
    """
    size = math.prod(x.shape)
    chunks = list(pairwise(chunk_bounds(size, members)))
    _, longest = chunks[0]  # The first chunk starts at 0, and is the longest.
    # Each bucket takes `width` elements from every chunk.
    width = max(1, math.ceil(longest / bucket_count(x.nbytes, members, streams)))
    for offset in range(0, longest, width):
        parts = [
            part
            for start, stop in chunks
            for part in parts_of(x, start + offset, min(start + offset + width, stop))
        ]
        sizes = [len(part) for part in parts]
        mean = await all_reduce(
            concatenate(parts, sum(sizes), node.runtime.buffer(parts[0], sum(sizes)))
        )
        for part, values in zip(parts, mean.split(sizes), strict=True):
            part.copy_(values)
