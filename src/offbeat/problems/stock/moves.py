"""Crop, pad and flip by one table, which has each pixel's source for every outcome of the draws."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from .palette import Palette
from .stage import Integers, Shape, Stage, Words, pixels_at
from .steps import POINTWISE, NotStock, is_version_2, name_of

MAX_TABLE_BYTES = 16 << 20
_FLIPPED_AXES = {"RandomVerticalFlip": 0, "RandomHorizontalFlip": 1}

Positions = Integers
"""The source (H, W) of each pixel: its index in the image, or a higher number for padding."""
Move = Callable[[Positions, Iterator[int]], Positions]
"""Rearranges an image, and takes the outcomes of its draws from the iterator."""


class Draw(NamedTuple):
    """One number from the generator: an offset below `outcomes`, or a flip with this `chance`."""

    outcomes: int
    chance: float | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class Moves(Stage):
    """Consecutive crops, paddings and flips."""

    sources: Tensor
    """The `Positions` (outcomes, h, w) for each outcome."""
    fills: Tensor
    """The code of each constant padding, as int16."""
    draws: tuple[Draw, ...]

    def draw(self, words: Words, starts: Integers) -> list[Integers]:
        outcomes = np.zeros(len(starts), np.int64)
        for place, draw in enumerate(self.draws):
            outcomes *= draw.outcomes
            if draw.chance is None:
                outcomes += words.integers[starts + place] % draw.outcomes
            else:
                outcomes += words.are_below(draw.chance, starts + place)
        return [outcomes]

    def apply(self, codes: Tensor, drawn: Iterator[Tensor]) -> Tensor:
        return pixels_at(codes, self.fills, self.sources.index_select(0, next(drawn)))


def moves_of(steps: Sequence[Any], shape: Shape, palette: Palette) -> tuple[list[Stage], Shape]:
    """Return the stage of these steps, if they move any pixel, and the shape of its images.

    The steps that change values are applied to `palette`.
    """
    identity = np.arange(math.prod(shape)).reshape(shape)
    moves: list[Move] = []
    draws: list[Draw] = []
    fills: list[int] = []
    for step in steps:
        name = name_of(step)
        if getattr(step, "padding", None) is not None:
            moves.append(_padding(step, identity.size + len(fills)))
            if step.padding_mode == "constant":
                fills.append(palette.add_padding(step))
        if name in POINTWISE:
            palette.convert(step)
        elif name in _FLIPPED_AXES:
            moves.append(_flip(_FLIPPED_AXES[name]))
            draws.append(Draw(2, step.p))
        elif name in ("RandomCrop", "CenterCrop"):
            move, offsets = _crop(step, _moved(identity, moves, [0] * len(draws)).shape)
            moves.append(move)
            draws += offsets
    first = _moved(identity, moves, [0] * len(draws))
    if not draws and np.array_equal(first, identity):
        return [], shape
    if first.nbytes * math.prod(draw.outcomes for draw in draws) > MAX_TABLE_BYTES:
        raise NotStock("its crops have too many outcomes")
    outcomes = product(*(range(draw.outcomes) for draw in draws))
    stage = Moves(
        most_words=len(draws),
        sources=torch.from_numpy(np.stack([_moved(identity, moves, each) for each in outcomes])),
        fills=torch.tensor(fills, dtype=torch.int16),
        draws=tuple(draws),
    )
    return [stage], first.shape


def _moved(positions: Positions, moves: Sequence[Move], outcome: Sequence[int]) -> Positions:
    remaining = iter(outcome)
    for move in moves:
        positions = move(positions, remaining)
    return positions


def _flip(axis: int) -> Move:
    return lambda image, drawn: np.flip(image, axis) if next(drawn) else image


def _padding(step: Any, position: int) -> Move:
    left, top, right, bottom = np.resize(step.padding, 4).tolist()
    if name_of(step) == "RandomCrop" and is_version_2(step):
        right, top = top, right  # This class alone stores them in another order.
    mode = step.padding_mode
    options: dict[str, Any] = {"constant_values": position} if mode == "constant" else {}
    widths = (top, bottom), (left, right)
    return lambda image, _: np.pad(image, widths, mode, **options)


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
