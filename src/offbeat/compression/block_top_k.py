"""Top-k sparsification in blocks, optionally of DCT coefficients or with quantized values.

A `Compressed` message has one *entry* per kept value. `side` has a bit field for each entry, with
its index within its block, and `coded` holds the values. With quantization, the field is
`(index << bits) | bin`, and `coded` holds the mean of each of the 2^bits bins of each tensor.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from ..util.numeric import convert_numbers
from ..util.plain_classes import part_cache
from .blocks import Blocks, blocks_of
from .compressor import Compressed, Compressor
from .packing import BitFields

MAX_BLOCK_SIDE = 1024
"""The largest block side. A field then has at most 20 + 8 bits, within the limit of `BitFields`."""


def quantize_to_bins(values: Tensor, bins: int) -> tuple[Tensor, Tensor]:
    """Return the bin (k,) of each value and the mean (bins,) of each bin.

    The bins divide six standard deviations around the mean evenly.
    """
    centered = values - values.mean()
    spread = values.std() if len(values) > 1 else values.new_zeros(())
    scaled = centered * bins / (6 * spread.where(spread > 0, 1.0))
    codes = (scaled + bins / 2).nan_to_num().round().clamp(0, bins - 1).long()
    # Sum with masks, because `index_add` is not deterministic on accelerators.
    members = [codes == code for code in range(bins)]
    means = [values.where(member, 0).sum() / member.sum().clamp(min=1) for member in members]
    return codes, torch.stack(means)


@dataclass(frozen=True, kw_only=True)
class BlockTopK(Compressor):
    """Keep the k largest magnitudes in each block of each tensor and zero the rest.

    Each dimension is split into pieces whose length is its largest divisor up to `block`, so a
    larger prime dimension has pieces of length 1. Vectors and scalars are matrices with one row. A
    tensor of shape (n, ...), such as a convolution kernel, is a matrix with n rows. An index into a
    block of m elements takes ceil(log2 m) bits.

    Args:
        k: The number of entries to keep of a full block.
        block: c, the largest side of a block.
        proportional: Whether a block of m elements keeps max(1, round(m k / c^2)) entries instead
            of min(m, k).
        dct: Whether to select among the orthonormal DCT-II coefficients of each block.
        bits: Quantize each tensor's kept values to 2^bits bins, which decode to the mean of their
            members. None sends the values exactly.

    Raises ValueError if `k`, `block` or `bits` is out of range.

    Reference: Peng et al., "DeMo: Decoupled Momentum Optimization", 2024; Sarfi et al.,
    "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
    """

    k: int = 128
    block: int = 64
    proportional: bool = True
    dct: bool = False
    bits: int | None = None

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.k < 1:
            raise ValueError(f"k is {self.k}; it must be at least 1")
        if not 1 <= self.block <= MAX_BLOCK_SIDE:
            raise ValueError(f"block is {self.block}; it must be from 1 to {MAX_BLOCK_SIDE}")
        if self.bits is not None and not 1 <= self.bits <= 8:
            raise ValueError(f"bits is {self.bits}; it must be from 1 to 8, or None")

    def kept(self, blocks: Blocks) -> int:
        """Return the number of entries that each of these blocks keeps."""
        k = max(1, round(blocks.size * self.k / self.block**2)) if self.proportional else self.k
        return min(k, blocks.size)

    def width(self, blocks: Blocks) -> int:
        """Return the packed bits per entry: those of its index and its code."""
        return (blocks.size - 1).bit_length() + (self.bits or 0)

    def message_bytes(self, layout: Layout, itemsize: int) -> tuple[int, int]:
        """Return the bytes of `coded` and `side`."""
        tensors = blocks_of(layout, self.block)
        entries = [blocks.count * self.kept(blocks) for blocks in tensors]
        side_bits = sum(n * self.width(blocks) for n, blocks in zip(entries, tensors, strict=True))
        value_count = len(tensors) * 2**self.bits if self.bits else sum(entries)
        return value_count * itemsize, math.ceil(side_bits / 8)

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        wide = x.to(torch.promote_types(x.dtype, torch.float32))
        # Start with empty tensors, because `torch.cat` rejects an empty list.
        coded, fields = [wide[:0]], [x.new_empty(0, dtype=torch.int64)]
        for blocks in blocks_of(layout, self.block):
            rows = blocks.split(wide, dct=self.dct)
            indices = rows.abs().topk(self.kept(blocks), sorted=False).indices
            values, indices = rows.gather(1, indices).view(-1), indices.view(-1)
            if self.bits:
                codes, values = quantize_to_bins(
                    values, 1 << self.bits
                )  # Send the bins' means as values.
                indices = (indices << self.bits) | codes
            coded.append(values)
            fields.append(indices)
        packer = _entries(self, layout, x.device).fields
        return Compressed(torch.cat(coded).to(x.dtype), packer.pack(torch.cat(fields)))

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        return self.mean_of_senders([compressed], layout)

    def mean_of_senders(self, messages: Sequence[Compressed], layout: Layout) -> Tensor:
        """Return the vector (d,) with each entry averaged over the messages that contain it."""
        like = messages[0].coded
        entries = _entries(self, layout, like.device)
        total = like.new_zeros(layout.size, dtype=torch.promote_types(like.dtype, torch.float32))
        # `indices` and `values` have one row per message.
        indices = entries.fields.unpack(torch.stack([message.side for message in messages]))
        values = torch.stack([message.coded for message in messages]).to(total.dtype)
        if self.bits:
            # The low bits are the bin's code. Look up its mean among those of the entry's tensor.
            codes = indices & ((1 << self.bits) - 1)
            values = values.gather(1, (entries.tensor << self.bits) | codes)
            indices >>= self.bits
        positions = indices.add_(entries.block_start)
        # Add one message at a time, so that the order of the sum is the same on every device.
        for sent_positions, sent_values in zip(positions, values, strict=True):
            total.index_add_(0, sent_positions, sent_values)
        if len(messages) > 1:
            flat = positions.view(-1)
            senders = torch.zeros_like(total).index_add_(0, flat, total.new_ones(len(flat)))
            total /= senders.clamp_(min=1)
        # `total` is ordered by blocks so far. Restore the layout's order, and invert the DCT.
        for blocks in blocks_of(layout, self.block):
            blocks.join_in_place(total, dct=self.dct)
        return total.to(like.dtype)


@dataclass(frozen=True)
class _Entries:
    """The properties of a message's entries that depend only on the layout."""

    fields: BitFields
    block_start: Tensor
    """The position of the entry's block in a vector that is ordered by blocks."""
    tensor: Tensor
    """The number of the entry's tensor."""


@part_cache(maxsize=16)
def _entries(compressor: BlockTopK, layout: Layout, device: torch.device) -> _Entries:
    # One column per entry: the width of its field, the start of its block, and its tensor's number.
    columns = [torch.empty(3, 0, dtype=torch.int64)]
    for number, blocks in enumerate(blocks_of(layout, compressor.block)):
        starts = torch.arange(blocks.span.start, blocks.span.stop, blocks.size)
        starts = starts.repeat_interleave(compressor.kept(blocks))
        widths = torch.full_like(starts, compressor.width(blocks))
        columns.append(torch.stack([widths, starts, torch.full_like(starts, number)]))
    widths, starts, tensors = torch.cat(columns, dim=1).to(device)
    return _Entries(BitFields(widths), starts, tensors)
