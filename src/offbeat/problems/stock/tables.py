"""Express a chain of stock transforms as two tables.

A pixel's *code* is its byte, or 256 + k if the k-th constant padding added it. One table gives the
source of each pixel for every outcome of the draws, and the other the final value of each code.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from offbeat.problems.batch import Batch

from .steps import POINTWISE, NotStock, is_version_2, name_of

MAX_TABLE_BYTES = 16 << 20
BYTES = 256

Positions = NDArray[np.int64]
"""The source (H, W) of each pixel: its index in the image, or a higher number for padding."""
Move = Callable[[Positions, Iterator[int]], Positions]
"""Rearranges an image, and takes the outcomes of its draws from the iterator."""


class Draw(NamedTuple):
    """One number from the generator: an offset below `outcomes`, or a flip with this `chance`."""

    outcomes: int
    chance: float | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class Tables:
    """A dataset's images, and what its transforms do to them."""

    images: Tensor  # uint8 (N, C, H, W)
    padding_codes: Tensor  # int16 (k,)
    sources: Tensor | None
    """The `Positions` (outcomes, h * w) for each outcome, or None if no pixel ever moves."""
    values: Tensor  # (C, 256 + k)
    shape: tuple[int, ...]
    draws: tuple[Draw, ...]

    def to(self, device: str) -> Self:
        return replace(
            self,
            images=self.images.to(device).contiguous(),
            padding_codes=self.padding_codes.to(device),
            sources=None if self.sources is None else self.sources.to(device),
            values=self.values.to(device),
        )

    def draw(self, count: int, generator: torch.Generator) -> NDArray[np.int64]:
        """Return the outcomes of `count` images, and advance the generator as they would."""
        # Each kind of draw takes one word. So draw all words as each kind, and keep its columns.
        start = generator.get_state()
        shape = count, len(self.draws)
        numbers: dict[Draw, NDArray[Any]] = {}
        for draw in set(self.draws):
            generator.set_state(start)
            if draw.chance is None:
                numbers[draw] = torch.randint(draw.outcomes, shape, generator=generator).numpy()
            else:
                numbers[draw] = (torch.rand(shape, generator=generator) < draw.chance).numpy()
        outcomes = np.zeros(count, np.int64)
        for column, draw in enumerate(self.draws):
            outcomes = outcomes * draw.outcomes + numbers[draw][:, column]
        return outcomes

    def batch(self, choice: Tensor) -> Batch:
        """Return the batch for `choice` (3, b): rows, outcomes and labels. It never waits."""
        rows, outcomes, labels = choice
        codes = self.images.index_select(0, rows).flatten(2)
        count, channels, _ = codes.shape
        if self.sources is not None:
            padding = self.padding_codes.expand(count, channels, -1)
            sources = self.sources.index_select(0, outcomes)[:, None].expand(-1, channels, -1)
            codes = torch.cat([codes.short(), padding], dim=2).gather(2, sources)
        inputs = self.values.expand(count, -1, -1).gather(2, codes.long())
        return inputs.view(count, channels, *self.shape), labels.clone()


def tables_of(data: Any, steps: Sequence[Any]) -> Tables:
    """Return the tables for a dataset's `data` and transforms, on the CPU."""
    images = _images_of(data)
    _, channels, height, width = images.shape
    identity = np.arange(height * width).reshape(height, width)
    moves, draws = _moves_of(steps, identity)
    first = _moved(identity, moves, [0] * len(draws))
    if first.nbytes * math.prod(draw.outcomes for draw in draws) > MAX_TABLE_BYTES:
        raise NotStock("its crops have too many outcomes")
    sources = None
    if draws or not np.array_equal(first, identity):
        outcomes = product(*(range(draw.outcomes) for draw in draws))
        table = [_moved(identity, moves, outcome).ravel() for outcome in outcomes]
        sources = torch.from_numpy(np.stack(table))
    values = _values_of(steps, channels)
    return Tables(
        images=images,
        padding_codes=torch.arange(BYTES, values.shape[1], dtype=torch.int16),
        sources=sources,
        values=values,
        shape=first.shape,
        draws=tuple(draws),
    )


def _images_of(data: Any) -> Tensor:
    """Return a view (N, C, H, W) of the data, so that edits in place take effect on the CPU."""
    if isinstance(data, np.ndarray) and not data.flags.writeable:
        raise NotStock("its data is read-only")  # PyTorch would warn.
    is_array = isinstance(data, np.ndarray | Tensor)
    images = torch.as_tensor(data) if is_array else torch.empty(0)
    if images.dtype != torch.uint8 or images.shape[3:] not in ((), (3,)):
        raise NotStock("its data is not an array of gray or RGB bytes")
    return images[:, None] if images.ndim == 3 else images.permute(0, 3, 1, 2)


def _moved(positions: Positions, moves: Sequence[Move], outcome: Sequence[int]) -> Positions:
    remaining = iter(outcome)
    for move in moves:
        positions = move(positions, remaining)
    return positions


def _moves_of(steps: Sequence[Any], identity: Positions) -> tuple[list[Move], list[Draw]]:
    moves: list[Move] = []
    draws: list[Draw] = []
    padding_position = identity.size
    for step in steps:
        name = name_of(step)
        if getattr(step, "padding", None) is not None:
            moves.append(_padding(step, padding_position))
            padding_position += _pads_with_color(step)
        if name == "RandomHorizontalFlip":
            moves.append(lambda image, drawn: image[:, ::-1] if next(drawn) else image)
            draws.append(Draw(2, step.p))
        elif name in ("RandomCrop", "CenterCrop"):
            move, offsets = _crop(step, _moved(identity, moves, [0] * len(draws)).shape)
            moves.append(move)
            draws += offsets
    return moves, draws


def _pads_with_color(step: Any) -> bool:
    return getattr(step, "padding", None) is not None and step.padding_mode == "constant"


def _padding(step: Any, position: int) -> Move:
    left, top, right, bottom = np.resize(step.padding, 4).tolist()
    if name_of(step) == "RandomCrop" and is_version_2(step):
        right, top = top, right  # This class alone stores them in another order.
    options: dict[str, Any] = {"constant_values": position} if _pads_with_color(step) else {}
    widths = (top, bottom), (left, right)
    return lambda image, _: np.pad(image, widths, step.padding_mode, **options)


def _crop(step: Any, shape: tuple[int, ...]) -> tuple[Move, list[Draw]]:
    height, width = step.size
    slacks = shape[0] - height, shape[1] - width
    if min(slacks) < 0:
        raise NotStock("it crops to more than the image")
    # Version 2 draws only for an axis that leaves a choice, and version 1 for both or neither.
    has_choice = [bool(slack) if is_version_2(step) else any(slacks) for slack in slacks]
    is_drawn = [name_of(step) == "RandomCrop" and each for each in has_choice]

    def crop(image: Positions, drawn: Iterator[int]) -> Positions:
        top, left = (next(drawn) if is_drawn[k] else round(slacks[k] / 2) for k in (0, 1))
        return image[top : top + height, left : left + width]

    return crop, [Draw(slacks[k] + 1) for k in (0, 1) if is_drawn[k]]


def _values_of(steps: Sequence[Any], channels: int) -> Tensor:
    """Pass an image of all bytes through the user's own transforms, so that they round alike."""
    ramp = np.arange(BYTES, dtype=np.uint8).reshape(1, BYTES, 1).repeat(channels, axis=2)
    image: Any = Image.fromarray(ramp if channels > 1 else ramp[..., 0])
    borders = 0
    for step in steps:
        if name_of(step) in POINTWISE:
            image = step(image)
        elif _pads_with_color(step):
            borders += 1
            padder = copy.copy(step)
            padder.padding = [1, 1, 1, 1]
            padder.size = 1 + 2 * borders, BYTES + 2 * borders  # A crop then keeps everything.
            image = padder(image)
    if not isinstance(image, Tensor):
        raise NotStock("its samples are not tensors")
    return image.as_subclass(Tensor)[:, borders, borders:].contiguous()
