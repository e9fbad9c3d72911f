"""Compression on a node, with its time and size reported to the simulator.

Methods call these functions instead of the compressor's own. In a simulation with timing settings,
they add the time that compression takes. The simulator may also time a larger model than the one
being trained. `compress` then declares the size that the message would have for that model.
"""

from __future__ import annotations

import torch
from torch import Tensor

from ..core.costs import charge, timed_model
from ..core.node import Node
from ..tensors.parameters import Layout
from .block_top_k import BlockTopK
from .compressor import Compressed, Compressor, kept_count
from .e3m0 import E3M0
from .half import Half
from .identity import Identity
from .qsgd import QSGD
from .random_k import RandomK
from .sign import Sign
from .top_k import TopK


def compress(node: Node, compressor: Compressor, x: Tensor, layout: Layout) -> Compressed:
    """Compress `x` (d,), which follows `layout`, with the node's random number generator."""
    compressed = compressor.compress(x, layout, node.rng)
    if not isinstance(compressor, Identity):
        charge(node, "compress", layout.size)
    declare_timed_size(node, compressor, compressed, layout)
    return compressed


def declare_timed_size(
    node: Node, compressor: Compressor, compressed: Compressed, layout: Layout
) -> None:
    """Tell the simulator the bytes that `compressed` would take for the timed model, if any."""
    model = timed_model(node)
    if model is None:
        return
    # The vector may be a part of the trained model. It then stands for the same share of `model`.
    size = model.elements(layout.size)
    tensor_count = max(1, round(len(model.layout.shapes) * size / model.layout.size))
    if type(compressor) is BlockTopK:  # Its bytes depend on the shapes of the tensors.
        whole_model_bytes = compressor.message_bytes(model.layout, model.itemsize)
        field_bytes = [nbytes * size // model.layout.size for nbytes in whole_model_bytes]
    else:
        field_bytes = compressed_bytes(compressor, size, tensor_count, model.itemsize)
    if field_bytes:
        coded_bytes, side_bytes = field_bytes
        model.declare(compressed.coded, coded_bytes)
        model.declare(compressed.side, side_bytes)


def decompress(
    node: Node, compressor: Compressor, compressed: Compressed, layout: Layout
) -> Tensor:
    """Return the decompressed vector (d,)."""
    if not isinstance(compressor, Identity):
        charge(node, "decompress", layout.size)
    return compressor.decompress(compressed, layout)


def index_bytes(size: int) -> int:
    """Return the bytes of one index into `size` elements."""
    return 4 if size <= torch.iinfo(torch.int32).max else 8


def compressed_bytes(
    compressor: Compressor, size: int, tensors: int, itemsize: int
) -> tuple[int, int] | None:
    """Return the bytes of `coded` and `side`, or None for `BlockTopK` or a custom compressor.

    The vector has `size` elements of `itemsize` bytes, in `tensors` tensors.
    """
    if not type(compressor).compress.__module__.startswith(f"{__package__}."):
        return None  # `compress` is defined outside this package, so its format is unknown.
    match compressor:  # -(-a // b) is a / b, rounded up.
        case Identity():
            return size * itemsize, 0
        case Half():
            return size * 2, 0
        case TopK(fraction=fraction):
            kept = kept_count(size, fraction)
            return kept * itemsize, kept * index_bytes(size)
        case RandomK(fraction=fraction):
            return kept_count(size, fraction) * itemsize, 8  # `side` is an int64 seed.
        case Sign():
            return -(-size // 8), tensors * itemsize
        case E3M0():
            return -(-size // 2), itemsize
        case QSGD(bits=bits, bucket=bucket):
            return -(-size * bits // 8), -(-size // bucket) * itemsize
        case _:
            return None
