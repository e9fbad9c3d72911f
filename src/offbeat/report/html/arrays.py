"""Prepare arrays for an HTML page: encode them for Plotly, and sum them over time bins."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

Packed = dict[str, str]
"""Plotly's typed array format: the dtype, the bytes in base64, and the shape if not 1-D."""


def pack(values: ArrayLike, dtype: str = "f8") -> Packed:
    """Encode values as a little-endian typed array. Unlike JSON numbers, it can hold NaN."""
    array = np.asarray(values, dtype=np.dtype(dtype).newbyteorder("<"))
    form = {"dtype": dtype, "bdata": base64.b64encode(array.tobytes()).decode()}
    return form if array.ndim == 1 else form | {"shape": ", ".join(map(str, array.shape))}


def bin_totals(
    starts: NDArray[Any], ends: NDArray[Any], amounts: ArrayLike, edges: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Spread each amount evenly from its start to its end, and return the total in each bin.

    Args:
        starts, ends: shape (m,), in the unit of `edges`. An interval may have zero length.
        amounts: shape (m,), or a scalar that applies to all intervals.
        edges: ascending bin edges, shape (bins + 1,). Anything outside them is ignored.

    Returns:
        The sums, shape (bins,).
    """
    begins = np.asarray(starts, dtype=float)
    # An interval of zero length gets a tiny duration, so that its rate is finite.
    min_duration = (edges[-1] - edges[0]) * 1e-9
    finishes = np.maximum(np.asarray(ends, dtype=float), begins + min_duration)
    rates = np.broadcast_to(np.asarray(amounts, dtype=float), begins.shape) / (finishes - begins)
    # The running total is piecewise linear, and its slope changes at every start and end.
    times = np.concatenate([begins, finishes])
    order = np.argsort(times, kind="stable")
    times = times[order]
    slopes = np.cumsum(np.concatenate([rates, -rates])[order])
    if not len(times):
        return np.zeros(len(edges) - 1)
    running_total = np.concatenate([[0.0], np.cumsum(slopes[:-1] * np.diff(times))])
    return np.maximum(np.diff(np.interp(edges, times, running_total)), 0.0)


def bin_totals_by(
    groups: Sequence[int],
    keys: NDArray[Any],
    starts: NDArray[Any],
    ends: NDArray[Any],
    amounts: ArrayLike,
    edges: NDArray[np.float64],
) -> NDArray[np.float64]:
    """Apply `bin_totals` to the rows whose key equals each group. Returns shape (groups, bins)."""
    sizes = np.broadcast_to(np.asarray(amounts, dtype=float), keys.shape)
    rows = [bin_totals(starts[keys == g], ends[keys == g], sizes[keys == g], edges) for g in groups]
    return np.stack(rows)
