"""Bit packing of small integers, for the codes and indices in compressed messages."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

BIT_WIDTHS = (1, 2, 4, 8)
"""The bit widths that divide a byte evenly."""


def pack(numbers: Tensor, bits: int) -> Tensor:
    """Pack uint8 numbers (m,) below 2^bits into ceil(m * bits / 8) bytes, lowest bits first."""
    per_byte = 8 // bits
    padded = F.pad(numbers, (0, -len(numbers) % per_byte)).view(-1, per_byte)
    return (padded << _shifts(bits, numbers)).sum(dim=1, dtype=torch.uint8)


def unpack(packed: Tensor, bits: int, count: int) -> Tensor:
    """Invert `pack`, returning `count` uint8 numbers."""
    numbers = (packed[:, None] >> _shifts(bits, packed)) & (2**bits - 1)
    return numbers.view(-1)[:count]


def _shifts(bits: int, like: Tensor) -> Tensor:
    return torch.arange(0, 8, bits, dtype=torch.uint8, device=like.device)


class BitFields:
    """Packs numbers (m,) int64 into consecutive fields of the given widths, each below 32 bits.

    The fields form one little-endian bit string, divided into 32-bit words. A field can extend into
    the next word, so each word is processed as a 64-bit integer that includes its successor.
    """

    def __init__(self, widths: Tensor) -> None:
        starts = widths.cumsum(0) - widths
        # For each field: the word in which it starts, its offset there, and a mask of its width.
        self._word, self._shift, self._mask = starts >> 5, starts & 31, (1 << widths) - 1
        self._byte_count = (int(widths.sum()) + 7) // 8
        # Add one word for the remaining bytes, and one as its successor.
        self._word_count = self._byte_count // 4 + 2

    def pack(self, numbers: Tensor) -> Tensor:
        """Return the fields as uint8, the first in the lowest bits."""
        # Sum the fields that start in each word, move the bits that overflow to the next word, and
        # keep the low four bytes of each sum.
        sums = numbers.new_zeros(self._word_count).index_add_(0, self._word, numbers << self._shift)
        sums[1:] |= sums[:-1] >> 32
        return sums.view(torch.uint8).view(-1, 8)[:, :4].reshape(-1)[: self._byte_count]

    def unpack(self, packed: Tensor) -> Tensor:
        """Return the numbers (..., m) that `pack` was given, for each row of `packed`."""
        words = F.pad(packed, (0, 4 * self._word_count - self._byte_count)).unflatten(-1, (-1, 4))
        # Join each word with its successor, so that every field lies within one 64-bit integer.
        pairs = torch.cat([words[..., :-1, :], words[..., 1:, :]], dim=-1).view(torch.int64)
        numbers = pairs.squeeze(-1).index_select(-1, self._word)
        return numbers.bitwise_right_shift_(self._shift).bitwise_and_(self._mask)
