"""Resize bytes as Pillow and PyTorch do: by sums with integer weights, along each axis in turn.

Each output pixel is a weighted sum of a few *taps*, which are consecutive pixels of the input.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from .palette import Palette
from .stage import Integers, Shape, Stage, Words
from .steps import NotStock, interpolation_of, is_version_2, name_of

WEIGHT_BITS = 22
ATTEMPTS = 10
"""The most shapes that `RandomResizedCrop` tries. Each takes two words, and so do the offsets."""
PROBED_PIXELS = 256
"""So many pixels of noise do not all round alike in both orders of the axes."""
_RADII = {"bilinear": 1, "bicubic": 2}


@dataclass(frozen=True, eq=False, kw_only=True)
class Resize(Stage):
    """A `Resize`. Its numbers are a box's top, left, height and width, and the order of axes."""

    shape: Shape
    """That of its input."""
    vertical: Tensor
    horizontal: Tensor
    """These have the `_taps` for each height and for each width of a box."""
    vertical_first: NDArray[np.bool_]
    """For each shape of a box, whether its height is resized first. Each pass rounds to bytes."""

    def draw(self, words: Words, starts: Integers) -> list[Integers]:
        top, left, height, width = self._boxes(words, starts)
        return [top, left, height, width, self.vertical_first[height, width].astype(np.int64)]

    def _boxes(self, words: Words, starts: Integers) -> Integers:
        return np.array([0, 0, *self.shape])[:, None].repeat(len(starts), axis=1)

    def apply(self, codes: Tensor, drawn: Iterator[Tensor]) -> Tensor:
        top, left, height, width, vertical_first = islice(drawn, 5)
        vertical = self.vertical.index_select(0, height - 1), top
        horizontal = self.horizontal.index_select(0, width - 1), left
        images = _resampled(_resampled(codes, *horizontal), *vertical)
        if not self.vertical_first.any():
            return images
        others = _resampled(_resampled(codes.mT, *vertical), *horizontal).mT
        return torch.where(vertical_first[:, None, None, None] > 0, others, images)


@dataclass(frozen=True, eq=False, kw_only=True)
class ResizedCrop(Resize):
    """A `RandomResizedCrop`."""

    scale: tuple[float, float]
    log_ratio: tuple[float, float]
    fallback: Shape
    """The shape of the central box that is taken if no attempt fits."""

    def ends(self, words: Words, starts: Integers) -> Integers:
        places, _, has_box = self._attempts(words, starts)
        return np.where(has_box, places + 4, starts + 2 * ATTEMPTS)

    def _boxes(self, words: Words, starts: Integers) -> Integers:
        places, shapes, has_box = self._attempts(words, starts)
        shapes = np.where(has_box, shapes[:, places], np.array(self.fallback)[:, None])
        slacks = np.array(self.shape)[:, None] - shapes
        offsets = words.integers[np.stack([places + 2, places + 3])] % (slacks + 1)
        return np.concatenate([np.where(has_box, offsets, slacks // 2), shapes])

    def _attempts(self, words: Words, starts: Integers) -> tuple[Integers, Integers, NDArray[Any]]:
        """Find the first attempt of each image that fits.

        Returns its place, the shapes (2, n) that all places give, and whether any attempt fits.
        """
        height, width = self.shape
        areas = height * width * words.uniform(*self.scale)[:-1].double().numpy()
        ratios = words.uniform(*self.log_ratio)[1:].exp().double().numpy()
        shapes = np.sqrt([areas / ratios, areas * ratios]).round().astype(np.int64)
        fits = (shapes.min(0) > 0) & (shapes[0] <= height) & (shapes[1] <= width)
        places = starts + 2 * fits[starts[:, None] + 2 * np.arange(ATTEMPTS)].argmax(1)
        return places, shapes, fits[places]


def _resampled(codes: Tensor, taps: Tensor, starts: Tensor) -> Tensor:
    """Resize the last axis of images (b, C, m, n) from `starts` on, and return (b, C, size, m)."""
    count, channels, across, length = codes.shape
    lines = codes.permute(0, 3, 1, 2).reshape(count * length, -1).int().contiguous()
    firsts = torch.arange(count, device=codes.device) * length + starts
    total = lines.new_full((count, taps.shape[-1], channels * across), 1 << (WEIGHT_BITS - 1))
    for sources, weights in zip(taps[:, 0].unbind(1), taps[:, 1].unbind(1), strict=True):
        chosen = lines.index_select(0, (firsts[:, None] + sources).flatten())
        total += chosen.view_as(total).mul_(weights[..., None])
    total >>= WEIGHT_BITS
    return total.clamp_(0, 255).byte().unflatten(2, (channels, across)).transpose(1, 2)


def resize_of(step: Any, shape: Shape, palette: Palette) -> tuple[list[Stage], Shape]:
    """Return the stages of a `Resize` or a `RandomResizedCrop`, and the shape of their images."""
    name = name_of(step)
    interpolation = interpolation_of(step)
    if interpolation not in _RADII:
        raise NotStock(f"its {name} is neither bilinear nor bicubic")
    has_bytes = palette.values().dtype == torch.uint8
    if palette.is_tensor and not (has_bytes and is_version_2(step) and step.antialias):
        raise NotStock(f"its {name} comes after the conversion to a tensor")  # It uses floats.
    _, height, width = step(torch.zeros(1, *shape)).shape
    vertical_first = np.zeros((shape[0] + 1, shape[1] + 1), np.bool_)
    boxes = [shape] if name == "Resize" else np.ndindex(vertical_first.shape)
    for box in () if palette.is_tensor else boxes:
        vertical_first[box] = _is_vertical_first(box, (height, width), interpolation)
    stage = Resize(
        most_words=0 if name == "Resize" else 2 * ATTEMPTS + 2,
        shape=shape,
        vertical=_taps(shape[0], height, _RADII[interpolation], palette.is_tensor),
        horizontal=_taps(shape[1], width, _RADII[interpolation], palette.is_tensor),
        vertical_first=vertical_first,
    )
    if name == "RandomResizedCrop":
        # Version 2 keeps the logarithm, even if `ratio` is changed later.
        log_ratio = vars(step).get("_log_ratio", torch.tensor(step.ratio).log())
        stage = ResizedCrop(
            **vars(stage),
            scale=tuple(step.scale),
            log_ratio=tuple(log_ratio.tolist()),
            fallback=_central_box(shape, step.ratio),
        )
    return [*palette.restart(), stage], (height, width)


def _is_vertical_first(box: tuple[int, ...], shape: Shape, interpolation: str) -> bool:
    """Try in which order Pillow resizes a box whose height shrinks, since its releases differ."""
    height, width = shape
    if box[0] <= height or not box[1]:
        return False
    method = Image.Resampling[interpolation.upper()]
    count = 1 + PROBED_PIXELS // (height * width)
    for noise in np.random.default_rng(0).integers(256, size=(count, *box), dtype=np.uint8):
        image = Image.fromarray(noise)
        in_turn = image.resize((width, image.height), method).resize((width, height), method)
        if image.resize((width, height), method) != in_turn:
            return True
    return False


def _central_box(shape: Shape, ratios: Any) -> Shape:
    height, width = shape
    box = min(height, round(width / min(ratios))), min(width, round(height * max(ratios)))
    if not all(box):
        raise NotStock("its RandomResizedCrop may give an empty image")
    return box


def _taps(longest: int, size: int, radius: int, is_tensor: bool) -> Tensor:
    """Return the sources and weights (longest, 2, taps, size) that resize each length to `size`."""
    lengths = np.arange(1, longest + 1)[:, None, None]
    scales = lengths / size
    stretches = np.maximum(scales, 1)  # A reduction widens the filter.
    centers = (np.arange(size) + 0.5) * scales
    firsts = np.maximum(centers - radius * stretches + 0.5, 0).astype(np.int64)
    ends = np.minimum(centers + radius * stretches + 0.5, lengths).astype(np.int64)
    sources = firsts + np.arange((ends - firsts).max())[:, None]
    shares = _filter(abs(sources - centers + 0.5) * (1 / stretches), radius) * (sources < ends)
    shares /= shares.cumsum(1)[:, -1:]  # Unlike `sum`, this adds in order.
    bits = WEIGHT_BITS
    if is_tensor:  # PyTorch takes as many bits as let the largest weight fit into an int16.
        largest = shares.max((1, 2), keepdims=True)
        bits = sum(largest * (2 << k) + 0.5 < 1 << 15 for k in range(WEIGHT_BITS))
    weights = np.trunc(shares * 2.0**bits + np.copysign(0.5, shares)) * 2.0 ** (WEIGHT_BITS - bits)
    return torch.from_numpy(np.stack([np.minimum(sources, ends - 1), weights], 1).astype(np.int32))


def _filter(x: NDArray[Any], radius: int) -> NDArray[Any]:
    """Return the triangle, or Keys' cubic with a = -1/2, at the distances `x`."""
    if radius == 1:
        return np.maximum(1 - x, 0)
    inner = (1.5 * x - 2.5) * x * x + 1
    outer = (((x - 5) * x + 8) * x - 4) * -0.5
    return np.where(x < 1, inner, outer * (x < 2))
