"""Split the tensors of a flat vector into the rectangular blocks that `BlockTopK` selects from."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from ..tensors.parameters import Layout


@dataclass(frozen=True, kw_only=True)
class Blocks:
    """The tensor `x[span]`, as a grid of `down` by `across` blocks, each `height` by `width`."""

    span: slice
    down: int
    across: int
    height: int
    width: int

    @property
    def count(self) -> int:
        return self.down * self.across

    @property
    def size(self) -> int:
        """The number of elements in a block."""
        return self.height * self.width

    def split(self, x: Tensor, *, dct: bool) -> Tensor:
        """Return the blocks (count, size) of this tensor in `x` (d,), or their DCT coefficients."""
        tiles = x[self.span].view(self.down, self.height, self.across, self.width).transpose(1, 2)
        if dct:
            left, right = self._dct_bases(x)
            tiles = left @ tiles @ right.T
        return tiles.reshape(self.count, self.size)

    def join_in_place(self, x: Tensor, *, dct: bool) -> None:
        """Invert `split` in place, where `x[span]` holds the flattened result of `split`."""
        tiles = x[self.span].view(self.down, self.across, self.height, self.width)
        if dct:
            left, right = self._dct_bases(x)
            tiles = left.T @ tiles @ right
        x[self.span] = tiles.transpose(1, 2).reshape(-1)

    def _dct_bases(self, like: Tensor) -> list[Tensor]:
        return [_dct_basis(n, like.dtype, like.device) for n in (self.height, self.width)]


@lru_cache(maxsize=32)
def blocks_of(layout: Layout, side: int) -> tuple[Blocks, ...]:
    """Return the blocks of each nonempty tensor. No side of a block exceeds `side`."""
    blocks: list[Blocks] = []
    for span, shape, size in zip(layout.spans, layout.shapes, layout.sizes, strict=True):
        if size:
            rows = shape[0] if len(shape) > 1 else 1
            # Each side is the largest divisor of its dimension, so the blocks tile the matrix.
            height, width = (
                max(d for d in range(1, side + 1) if n % d == 0) for n in (rows, size // rows)
            )
            down, across = rows // height, size // rows // width
            blocks.append(Blocks(span=span, down=down, across=across, height=height, width=width))
    return tuple(blocks)


@lru_cache(maxsize=128)
def _dct_basis(n: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the orthonormal DCT-II matrix (n, n), with one row per frequency."""
    points = torch.arange(n, dtype=torch.float64)
    basis = torch.cos(math.pi / n * points[:, None] * (points + 0.5)) * math.sqrt(2 / n)
    basis[0] = math.sqrt(1 / n)
    return basis.to(dtype).to(device)
