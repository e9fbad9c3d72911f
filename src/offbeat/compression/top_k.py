"""Top-k sparsification."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from ..util.fields import OMIT_DEFAULT
from ..util.numeric import convert_numbers
from .compressor import Compressed, Compressor, kept_count, require_fraction

INT32 = torch.iinfo(torch.int32)


@dataclass(frozen=True, kw_only=True)
class TopK(Compressor):
    """Keep the k coordinates of largest magnitude in the whole vector and zero the rest.

    Contractive: |Q(x) - x|^2 <= (1 - k/d) |x|^2. Each entry adds a 4-byte index, or an 8-byte index
    if d requires it.

    Args:
        fraction: k/d, the fraction of coordinates to keep. k is rounded up.
        per_tensor: Keep that fraction of each parameter tensor instead.

    Raises ValueError for a fraction outside (0, 1].

    Reference: Stich et al., "Sparsified SGD with Memory", NeurIPS 2018, section 2.
    """

    fraction: float = 0.01
    per_tensor: bool = field(default=False, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_fraction(self.fraction)

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        if self.per_tensor:
            indices = torch.cat([self._top_k(x[span]) + span.start for span in layout.spans])
        else:
            indices = self._top_k(x)
        index_dtype = torch.int32 if len(x) <= INT32.max else torch.int64
        return Compressed(x[indices], indices.to(index_dtype))

    def _top_k(self, x: Tensor) -> Tensor:
        """Return the indices of the k largest magnitudes, in ascending order."""
        return x.abs().topk(kept_count(len(x), self.fraction), sorted=False).indices.sort().values

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        x = compressed.coded.new_zeros(layout.size)
        return x.index_copy_(0, compressed.side.long(), compressed.coded)
