"""Rotate as Pillow does by default: each pixel's source is found in fixed-point arithmetic."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .palette import Palette
from .stage import Integers, Shape, Stage, Words, pixels_at
from .steps import NotStock, interpolation_of

FRACTION_BITS = 16


@dataclass(frozen=True, eq=False, kw_only=True)
class Rotation(Stage):
    """A `RandomRotation`. Its numbers are the six terms of the map from a pixel to its source."""

    degrees: tuple[float, float]
    shape: Shape
    fills: Tensor
    """The code (1,) of the corners, as int16."""

    def draw(self, words: Words, starts: Integers) -> list[Integers]:
        degrees = words.uniform(*self.degrees).numpy()[starts].tolist()
        # NumPy's functions may differ from these in the last bit.
        angles = [-math.radians(angle % 360) for angle in degrees]
        cos = np.array([round(math.cos(angle), 15) for angle in angles])
        sin = np.array([round(math.sin(angle), 15) for angle in angles])
        y, x = (size / 2 for size in self.shape)
        column = cos * -x + sin * -y + x + cos / 2 + sin / 2
        row = sin * x + cos * -y + y - sin / 2 + cos / 2
        terms = np.stack([cos, sin, column, -sin, cos, row])
        return list(np.floor(terms * (1 << FRACTION_BITS) + 0.5).astype(np.int64))

    def apply(self, codes: Tensor, drawn: Iterator[Tensor]) -> Tensor:
        height, width = self.shape
        x = torch.arange(width, device=codes.device)
        y = torch.arange(height, device=codes.device)[:, None]
        a, b, c, d, e, f = (next(drawn)[:, None, None] for _ in range(6))
        column = (a * x + (b * y + c)) >> FRACTION_BITS
        row = (d * x + (e * y + f)) >> FRACTION_BITS
        is_outside = (column < 0) | (column >= width) | (row < 0) | (row >= height)
        sources = (row * width + column).masked_fill(is_outside, height * width)
        return pixels_at(codes, self.fills, sources)


def rotation_of(step: Any, shape: Shape, palette: Palette) -> Rotation:
    if palette.is_tensor:  # That takes floating-point arithmetic.
        raise NotStock("its RandomRotation comes after the conversion to a tensor")
    if interpolation_of(step) != "nearest" or step.expand or step.center is not None:
        raise NotStock("its RandomRotation has an interpolation, a center or expand=True")
    fills = torch.tensor([palette.add_corners(step)], dtype=torch.int16)
    return Rotation(most_words=1, degrees=tuple(step.degrees), shape=shape, fills=fills)
