"""Express a chain of stock transforms as stages, each of which works on a whole batch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.problems.batch import Batch

from .moves import moves_of
from .palette import Lookup, Palette
from .resizing import ResizedCrop, resize_of
from .rotation import rotation_of
from .stage import Integers, Stage, Words
from .steps import RESAMPLING, NotStock, name_of

MAX_RESIZED_PIXELS = 96 * 96
"""On a CPU, batches take half of Pillow's time at this size, and twice its time at 224 x 224."""


@dataclass(frozen=True, eq=False)
class Tables:
    """A dataset's images, and what its transforms do to them."""

    images: Tensor  # uint8 (N, C, H, W)
    stages: Sequence[Stage]

    def to(self, device: str) -> Tables:
        stages = [stage.to(device) for stage in self.stages]
        return Tables(self.images.to(device).contiguous(), stages)

    def draw(self, count: int, generator: torch.Generator) -> list[Integers]:
        """Return the stages' numbers for `count` images, and advance the generator past them."""
        most = sum([stage.most_words for stage in self.stages])
        words = Words(generator, count * most)
        # If the draws decide how many words an image takes, follow one from each possible place.
        is_uneven = ResizedCrop in map(type, self.stages)
        places = [np.arange((count - 1) * most + 1) if is_uneven else np.arange(count) * most]
        for stage in self.stages:
            places.append(stage.ends(words, places[-1]))
        if is_uneven:
            firsts = _chained(places[-1], count)
            places = [starts[firsts] for starts in places]
        numbers: list[Integers] = []
        for stage, starts in zip(self.stages, places, strict=False):
            numbers += stage.draw(words, starts)
        words.advance(int(places[-1][-1]))
        return numbers

    def batch(self, choice: Tensor) -> Batch:
        """Return the batch for `choice` (k, b): rows, labels and those numbers. It never waits."""
        drawn = iter(choice)
        images = self.images.index_select(0, next(drawn))
        labels = next(drawn).clone()
        for stage in self.stages:
            images = stage.apply(images, drawn)
        return images, labels


def _chained(ends: Integers, count: int) -> Integers:
    """Return where `count` images begin, if one that begins at the place k ends at `ends[k]`."""
    starts = np.zeros(count, np.int64)
    for image in range(1, count):
        starts[image] = ends[starts[image - 1]]
    return starts


def tables_of(data: Any, steps: Sequence[Any], is_for_cpu: bool) -> Tables:
    """Return the tables for a dataset's `data` and transforms, on the CPU."""
    images = _images_of(data)
    _, channels, height, width = images.shape
    shape = height, width
    palette = Palette(channels)
    stages: list[Stage] = []
    for resamples, group in groupby(steps, lambda step: name_of(step) in RESAMPLING):
        if not resamples:
            added, shape = moves_of(list(group), shape, palette)
            stages += added
            continue
        for step in group:
            if name_of(step) == "RandomRotation":
                stages.append(rotation_of(step, shape, palette))
            else:
                added, shape = resize_of(step, shape, palette)
                stages += added
                if is_for_cpu and math.prod(shape) > MAX_RESIZED_PIXELS:
                    raise NotStock("a CPU resizes such large images faster one at a time")
    if not palette.is_tensor:
        raise NotStock("its samples are not tensors")
    return Tables(images, [*stages, Lookup(values=palette.values())])


def _images_of(data: Any) -> Tensor:
    """Return a view (N, C, H, W) of the data, so that edits in place take effect on the CPU."""
    if isinstance(data, np.ndarray) and not data.flags.writeable:
        raise NotStock("its data is read-only")  # PyTorch would warn.
    is_array = isinstance(data, np.ndarray | Tensor)
    images = torch.as_tensor(data) if is_array else torch.empty(0)
    if images.dtype != torch.uint8 or images.shape[3:] not in ((), (3,)):
        raise NotStock("its data is not an array of gray or RGB bytes")
    return images[:, None] if images.ndim == 3 else images.permute(0, 3, 1, 2)
