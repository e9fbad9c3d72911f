"""Random-k sparsification."""

from __future__ import annotations

import random
from dataclasses import dataclass

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from ..util.numeric import convert_numbers
from .compressor import Compressed, Compressor, kept_count, require_fraction, seeded_generator


@dataclass(frozen=True, kw_only=True)
class RandomK(Compressor):
    """Keep k coordinates, sampled uniformly on each call, and zero the rest.

    Contractive: E|Q(x) - x|^2 = (1 - k/d) |x|^2. The message contains a seed instead of indices,
    and the receiver samples the same coordinates.

    Args:
        fraction: k/d, the fraction of coordinates to keep. k is rounded up.
        unbiased: Scale by d/k, so that E Q(x) = x and E|Q(x) - x|^2 = (d/k - 1) |x|^2.

    Raises ValueError for a fraction outside (0, 1].

    Reference: Stich et al., "Sparsified SGD with Memory", NeurIPS 2018, section 2.
    """

    fraction: float = 0.01
    unbiased: bool = False

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_fraction(self.fraction)

    @property
    def contracts(self) -> bool:
        # The unbiased error d/k - 1 must be below 1. k is rounded up, so d/k <= 1 / fraction.
        return not self.unbiased or 1 / self.fraction - 1 < 1

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        seed = torch.tensor([rng.getrandbits(63)])
        indices = self._sample_indices(seed, layout.size).to(x.device)
        return Compressed(x[indices], seed)

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        values = compressed.coded
        indices = self._sample_indices(compressed.side, layout.size).to(values.device)
        scale = layout.size / len(values) if self.unbiased else 1.0
        return values.new_zeros(layout.size).index_copy_(0, indices, values * scale)

    def _sample_indices(self, seed: Tensor, size: int) -> Tensor:
        """Return the k distinct int64 indices that `seed` selects."""
        order = torch.randperm(size, generator=seeded_generator(int(seed)))
        return order[: kept_count(size, self.fraction)]
