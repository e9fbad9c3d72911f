"""4-bit floating-point compression: one sign bit, three exponent bits and no mantissa."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from .compressor import Compressed, Compressor
from .packing import pack, unpack

LEVELS = (0.0, *(2.0**exponent for exponent in range(-6, 1)))
"""The representable magnitudes, as fractions of the vector's largest magnitude."""


@dataclass(frozen=True, kw_only=True)
class E3M0(Compressor):
    """Round each element to the nearest of 0, +-2^-6, ..., +-2^0 times the largest magnitude in x.

    Contractive: the largest element is exact, and no element's error exceeds its own magnitude.

    Reference: Douillard et al., "Streaming DiLoCo with overlapping communication", 2025.
    Differences: the largest magnitude is sent as a scale factor, so vectors of any scale fit.
    """

    quantizes: ClassVar[bool] = True

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        largest = x.abs().amax(dim=0, keepdim=True) if len(x) else x.new_zeros(1)
        relative = x.abs() / largest.where(largest > 0, 1.0)
        # relative = mantissa * 2^exponent with a mantissa in [0.5, 1), so it lies between
        # LEVELS[6 + exponent] and the next level. A mantissa of 0.75 is halfway between them.
        mantissa, exponent = torch.frexp(relative)
        level = 6 + exponent + (mantissa >= 0.75)
        level = torch.where(relative < LEVELS[1] / 2, 0, level.clamp(1, 7))
        # The fourth bit is the sign.
        return Compressed(pack((level + 8 * (x < 0)).to(torch.uint8), bits=4), largest)

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        largest = compressed.side
        signed_levels = largest.new_tensor([*LEVELS, *(-level for level in LEVELS)])
        return signed_levels[unpack(compressed.coded, bits=4, count=layout.size).long()] * largest
