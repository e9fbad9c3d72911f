"""Count the writes and collisions of gradients, by parameter tensor and by update."""

from __future__ import annotations

import math
from collections import deque

import numpy as np
from numpy.typing import NDArray

from ..core.suspensions import Gradient
from ..tensors.parameters import Layout

MAX_BINS = 512
MAX_BANDS = 24
"""The number of tensor names that fit along the axis of a figure."""
RECENT_UPDATES = 200


class WriteCounter:
    """Counts the updates to one shared vector, in the order in which they are applied."""

    def __init__(self, layout: Layout) -> None:
        self.updates = 0
        self._sizes = np.array(layout.sizes)
        self._writes = np.zeros(len(layout.names), np.int64)
        self._collided = np.zeros(len(layout.names), np.int64)
        self._tensor_edges = np.cumsum([0, *layout.sizes])
        self._bands = _bands(layout)
        self._bin_edges = np.concatenate([*self._bands.values(), [layout.size]])
        self._written_by = np.zeros(layout.size, np.int32)
        """The number of the last update that wrote each entry, counted from 1."""
        self._recent = deque[NDArray[np.float64]](maxlen=RECENT_UPDATES)

    def count(self, gradient: Gradient) -> None:
        """Count the next update. Its version is the number of updates before its read."""
        written = np.flatnonzero((gradient.vector != 0).numpy())
        # A worker reads after its own last update, so any later update is another worker's.
        collided = written[self._written_by[written] > gradient.version]
        self.updates += 1
        self._written_by[written] = self.updates
        self._writes += _histogram(written, self._tensor_edges)
        self._collided += _histogram(collided, self._tensor_edges)
        with np.errstate(invalid="ignore"):  # A bin without writes gets NaN.
            edges = self._bin_edges
            self._recent.append(_histogram(collided, edges) / _histogram(written, edges))

    def rates(self, tensors: int | slice) -> dict[str, float]:
        """Return the size and the rates of the tensors at these positions of the layout."""
        size, writes = int(self._sizes[tensors].sum()), int(self._writes[tensors].sum())
        collided = int(self._collided[tensors].sum()) / writes if writes else math.nan
        return {"size": size, "touched": writes / max(size * self.updates, 1), "collided": collided}

    def recent(self) -> dict[str, NDArray[np.float64]]:
        """Return the collided share of the last updates' writes, (updates, bins) for each band."""
        ends = np.cumsum([len(starts) for starts in self._bands.values()])
        return dict(zip(self._bands, np.hsplit(np.array(self._recent), ends[:-1]), strict=True))


def _histogram(sorted_indices: NDArray[np.int64], edges: NDArray[np.int64]) -> NDArray[np.int64]:
    return np.diff(np.searchsorted(sorted_indices, edges))


def _bands(layout: Layout) -> dict[str, NDArray[np.int64]]:
    """Return the first entry of each bin, by band: a tensor, or several if the model has many."""
    per_band = math.ceil(len(layout.names) / MAX_BANDS)
    firsts = range(0, len(layout.names), per_band)
    bands: dict[str, NDArray[np.int64]] = {}
    for first in firsts:
        spans = list(layout.spans[first : first + per_band])
        size = spans[-1].stop - spans[0].start
        # Divide half of the bins equally and half by size, so that small tensors stay visible.
        bins = min(size, int(MAX_BINS / 2 * (1 / len(firsts) + size / layout.size)))
        name = layout.names[first] + (f" and {len(spans) - 1} more" if len(spans) > 1 else "")
        if bins:
            bands[name] = spans[0].start + np.arange(bins) * size // bins
    return bands
