"""Let the optimizer skip unused parameters, although a method transforms the gradient.

Compression and added terms erase the marks of `tensors.missing`, so such a method sets them again.
Under `distribute`, a node has no `skips_missing`, and the ranks agree on these parameters instead.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ..compression import Compressed, Compressor
from ..compression.timed import declare_timed_size
from ..core.messages import DTYPES
from ..core.node import Node
from ..tensors.missing import mark_missing, missing_parameters
from .exchange import exchange

_PACKED = (1, 1, 1)
"""The leading dimensions of a `side` that also lists unused parameters."""


def unused_in(node: Node, gradient: Tensor) -> list[int]:
    """Return the indices of the parameters that have no gradient in `gradient` (d,)."""
    return missing_parameters(gradient, node.layout) if node.skips_missing else []


def mark_unused(node: Node, vector: Tensor, unused: Sequence[int]) -> Tensor:
    """Mark these parameters as missing in `vector` (d,), in place."""
    for index in unused:
        mark_missing(vector[node.layout.spans[index]])
    return vector


async def exchange_with_unused(
    node: Node, compressor: Compressor, own: Compressed, unused: Sequence[int]
) -> tuple[list[Compressed], list[int]]:
    """All-gather a compressed gradient. Also return the parameters that no worker used.

    A worker that has `unused` parameters lists them inside its message. So a run sends the same
    messages in any case, and no more bytes if it uses every parameter.
    """
    if unused or own.side.shape[:-1] == _PACKED:
        own = Compressed(own.coded, _pack(own.side, unused))
        declare_timed_size(node, compressor, own, node.layout)
    messages: list[Compressed] = []
    everywhere = set(unused)
    for received in await exchange(node, own, node.workers):
        side, listed = _unpack(received.side)
        messages.append(Compressed(received.coded, side))
        everywhere.intersection_update(listed)
    return messages, sorted(everywhere)


def _pack(side: Tensor, unused: Sequence[int]) -> Tensor:
    """Return the bytes of an int64 header, which describes `side` and lists `unused`, and of it."""
    header = [DTYPES.index(side.dtype), side.ndim, len(unused), *side.shape, *unused]
    parts = (torch.tensor(header, device=side.device), side.reshape(-1))
    return torch.cat([part.view(torch.uint8) for part in parts if len(part)]).view(*_PACKED, -1)


def _unpack(side: Tensor) -> tuple[Tensor, list[int]]:
    if side.shape[:-1] != _PACKED:
        return side, []
    data = side.reshape(-1).clone()  # A received tensor may not be aligned.
    dtype, ndim, count = data[:24].view(torch.int64).tolist()
    end = 8 * (3 + ndim + count)
    numbers = data[24:end].view(torch.int64).tolist()
    return data[end:].view(DTYPES[dtype]).view(numbers[:ndim]), numbers[ndim:]
