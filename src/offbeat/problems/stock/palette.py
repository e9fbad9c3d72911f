"""Find the value of each pixel by table, so that no device has to round as the CPU does.

A pixel's *code* is its byte, or 256 + k if the k-th transform with a fill color added it.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from .stage import Stage

BYTES = 256


@dataclass(frozen=True, eq=False, kw_only=True)
class Lookup(Stage):
    """Replaces each code by its value."""

    values: Tensor  # (C, 256 + k)

    def apply(self, codes: Tensor, drawn: Iterator[Tensor]) -> Tensor:
        values = self.values.expand(len(codes), -1, -1)
        return values.gather(2, codes.flatten(2).long()).view(codes.shape)


class Palette:
    """Passes an image of all codes through the user's own transforms, so that they round alike."""

    def __init__(self, channels: int) -> None:
        self._bytes = torch.arange(BYTES, dtype=torch.uint8).repeat(channels, 1)
        self._borders = 0
        """The number of fill colors. Each is a frame around the row of bytes."""
        self._image: Any = self._picture_of_bytes()

    @property
    def is_tensor(self) -> bool:
        return isinstance(self._image, Tensor)

    def convert(self, step: Any) -> None:
        """Apply a transform that changes each value on its own."""
        self._image = step(self._image)

    def add_padding(self, step: Any) -> int:
        """Return a new code for the fill color of a `Pad` or a `RandomCrop`."""
        self._borders += 1
        padder = copy.copy(step)
        padder.padding = [1, 1, 1, 1]
        padder.size = 1 + 2 * self._borders, BYTES + 2 * self._borders  # A crop keeps everything.
        self._image = padder(self._image)
        return BYTES + self._borders - 1

    def add_corners(self, step: Any) -> int:
        """Return a new code for the fill color of a `RandomRotation` of PIL images."""
        self._borders += 1
        rotator = copy.copy(step)
        rotator.degrees = 45, 45
        color = rotator(Image.new(self._image.mode, (8, 8))).getpixel((0, 0))
        self._image = ImageOps.expand(self._image, 1, color)
        return BYTES + self._borders - 1

    def values(self) -> Tensor:
        """Return the value (C, 256 + k) of each code after the transforms so far."""
        image = self._image
        if not self.is_tensor:
            image = torch.from_numpy(np.atleast_3d(np.array(image))).permute(2, 0, 1)
        return image.as_subclass(Tensor)[:, self._borders, self._borders :].contiguous()

    def restart(self) -> list[Stage]:
        """Begin again with bytes as the only codes, and return the stages that lead there."""
        values = self.values()
        self._image = self._bytes[:, None].clone() if self.is_tensor else self._picture_of_bytes()
        self._borders = 0
        return [] if values.equal(self._bytes) else [Lookup(values=values)]

    def _picture_of_bytes(self) -> Image.Image:
        return Image.fromarray(self._bytes.T[None].squeeze(2).contiguous().numpy())
