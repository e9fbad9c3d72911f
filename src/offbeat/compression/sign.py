"""Scaled sign compression."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from .compressor import Compressed, Compressor
from .packing import pack, unpack


@dataclass(frozen=True, kw_only=True)
class Sign(Compressor):
    """Q(x) = mean|x| sign(x) for each tensor: one bit per coordinate and one scale per tensor.

    Contractive: |Q(x) - x|^2 = |x|^2 - |x|_1^2 / m for a tensor with m elements. The sign of 0 is
    +1, which does not affect this identity.

    Reference: Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression
    Schemes", ICML 2019, algorithm 1.
    """

    quantizes: ClassVar[bool] = True

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        tensors = zip(layout.spans, layout.sizes, strict=True)
        scales = torch.stack([x[span].abs().sum() / max(1, m) for span, m in tensors])
        return Compressed(pack((x >= 0).to(torch.uint8), bits=1), scales)

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        positive = unpack(compressed.coded, bits=1, count=layout.size)
        x = positive.to(compressed.side.dtype).mul_(2).sub_(1)
        for scale, span in zip(compressed.side, layout.spans, strict=True):
            x[span] *= scale
        return x
