"""Stochastic quantization."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor

from ..tensors.parameters import Layout
from ..util.numeric import convert_numbers
from .compressor import Compressed, Compressor, seeded_generator
from .packing import BIT_WIDTHS, pack, unpack


def quantize_stochastically(x: Tensor, norm: Tensor, levels: int, uniform: Tensor) -> Tensor:
    """Round s x / |x| stochastically to integer levels l in [-s, s], so that E l = s x / |x|.

    `x` (b, n) has one bucket per row, with norms (b, 1). s is `levels`, and `uniform` (b, n) is
    sampled from [0, 1).
    """
    ratio = levels * x.abs() / norm.where(norm > 0, 1.0)
    below = ratio.floor()
    # Clamp, because a row's only nonzero coordinate can exceed s if the norm was rounded down.
    return x.sign() * (below + (uniform < ratio - below)).clamp_(max=levels)


@dataclass(frozen=True, kw_only=True)
class QSGD(Compressor):
    """Q(x) = |x| sign(x) l / s in buckets of n coordinates, l drawn so that E Q(x) = x.

    l is s |x_k| / |x| rounded randomly up or down, where |x| is the bucket's 2-norm. Then
    E|Q(x) - x|^2 <= w |x|^2, where w = min(n / s^2, sqrt(n) / s).

    Args:
        bits: Bits per coordinate: 2, 4 or 8. Gives s = 2^(bits - 1) - 1 levels per sign.
        bucket: n, the number of consecutive coordinates that share a norm.
        unbiased: If False, Q is divided by 1 + w, which makes it contractive at any bit width:
            E|Q(x) - x|^2 <= (1 - 1 / (1 + w)) |x|^2.

    Raises ValueError if `bits` is unsupported or `bucket` is less than 1.

    Reference: Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and
    Encoding", NIPS 2017, section 3; divided by 1 + w: Koloskova et al., "Decentralized Stochastic
    Optimization and Gossip Algorithms with Compressed Communication", ICML 2019.
    Differences: uses fixed-width codes instead of Elias codes.
    """

    bits: int = 8
    bucket: int = 512
    unbiased: bool = True

    quantizes: ClassVar[bool] = True

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.bits not in BIT_WIDTHS[1:]:
            raise ValueError(f"bits is {self.bits!s:.200}; it must be 2, 4 or 8")
        if self.bucket < 1:
            raise ValueError(f"bucket is {self.bucket}; it must be at least 1")

    @property
    def levels(self) -> int:
        """s, the number of quantization levels per sign."""
        return 2 ** (self.bits - 1) - 1

    @property
    def variance(self) -> float:
        """w, the upper bound on E|Q(x) - x|^2 / |x|^2 for the unbiased quantizer."""
        return min(self.bucket / self.levels**2, math.sqrt(self.bucket) / self.levels)

    @property
    def contracts(self) -> bool:
        return not self.unbiased or self.variance < 1

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        # Use at least float32: 16 bits cannot hold 127 levels and the probability of rounding up.
        rows = self._rows(x.to(torch.promote_types(x.dtype, torch.float32)))
        generator = seeded_generator(rng.getrandbits(63))
        uniform = torch.rand(rows.shape, generator=generator, dtype=rows.dtype).to(x.device)
        norms = rows.norm(dim=1, keepdim=True).to(x.dtype)  # Rounded as the receiver gets them.
        signed = quantize_stochastically(rows, norms, self.levels, uniform)
        shifted = (signed + self.levels).to(torch.uint8).view(-1)[: len(x)]
        return Compressed(pack(shifted, self.bits), norms.view(-1))

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        norms = compressed.side[:, None]
        shifted = unpack(compressed.coded, self.bits, layout.size)
        signed = shifted.to(norms.dtype) - self.levels
        scale = self.levels if self.unbiased else self.levels * (1 + self.variance)
        return (self._rows(signed) * (norms / scale)).view(-1)[: layout.size]

    def _rows(self, x: Tensor) -> Tensor:
        """Reshape `x` to (buckets, n), padding the last bucket with zeros."""
        return F.pad(x, (0, -len(x) % self.bucket)).view(-1, self.bucket)
