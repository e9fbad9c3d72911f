"""One stage in the making of a batch, and the random numbers that it takes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

Integers = NDArray[np.int64]
Shape = tuple[int, int]


class Words:
    """The next `count` words of a generator, and what each kind of draw would make of them.

    Each draw of a transform takes one word of 32 bits. Call `advance` last.
    """

    def __init__(self, generator: torch.Generator, count: int) -> None:
        self._generator = generator
        self._start = generator.get_state()
        # No other range keeps all the bits. Each number holds two words, the high one first.
        pairs = torch.empty((count + 1) // 2, dtype=torch.int64)
        pairs.random_(-(1 << 63), None, generator=generator)
        self.integers: Integers = pairs.numpy().astype(">i8").view(">u4").astype(np.int64)
        """`torch.randint(n)` gives their remainders."""

    def are_below(self, chance: float, places: Integers) -> NDArray[np.bool_]:
        """Return `torch.rand(1) < chance` for the words at these places."""
        return self.integers[places] % (1 << 24) / (1 << 24) < np.float32(chance)

    def uniform(self, low: float, high: float) -> Tensor:
        """Let PyTorch turn all words into floats, since its builds round differently."""
        self._generator.set_state(self._start)
        return torch.empty(len(self.integers)).uniform_(low, high, generator=self._generator)

    def advance(self, count: int) -> None:
        """Leave the generator as it is after the first `count` words."""
        self._generator.set_state(self._start)
        torch.rand(count, dtype=torch.float32, generator=self._generator)


@dataclass(frozen=True, eq=False, kw_only=True)
class Stage(ABC):
    """One or more transforms, divided into their draws on the host and their work on the device."""

    most_words: int = 0
    """The most words that it takes for one image."""

    def ends(self, words: Words, starts: Integers) -> Integers:
        """Return the places after the words of images whose draws begin at `starts` (b,)."""
        return starts + self.most_words

    def draw(self, words: Words, starts: Integers) -> list[Integers]:
        """Return the numbers, each (b,), that `apply` takes for these images."""
        return []

    @abstractmethod
    def apply(self, codes: Tensor, drawn: Iterator[Tensor]) -> Tensor:
        """Transform images (b, C, H, W), without waiting and without floating-point arithmetic."""

    def to(self, device: str) -> Self:
        tensors = {name: value for name, value in vars(self).items() if isinstance(value, Tensor)}
        return replace(self, **{name: tensor.to(device) for name, tensor in tensors.items()})


def pixels_at(codes: Tensor, fills: Tensor, sources: Tensor) -> Tensor:
    """Return the pixels at `sources` (b, h, w). The indices after the last one select `fills`."""
    count, channels, _, _ = codes.shape
    pixels = torch.cat([codes.flatten(2).short(), fills.expand(count, channels, -1)], dim=2)
    chosen = pixels.gather(2, sources.flatten(1)[:, None].expand(-1, channels, -1))
    return chosen.unflatten(2, sources.shape[1:])
