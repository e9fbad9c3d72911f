"""Divide samples among workers of different speeds, for balanced batches."""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence


def apportion(
    total: int, speeds: Sequence[float], least: int = 1, most: float = math.inf
) -> list[int]:
    """Split `total` samples so that the last worker finishes as early as possible.

    `speeds` are in samples per unit of time. Each worker gets from `least` to `most` samples.
    """
    # Start below the proportional sizes, then give each remaining sample to the worker that would
    # finish it first.
    seconds = (total - least * len(speeds)) / sum(speeds)
    sizes = [int(min(max(least, seconds * speed), most)) for speed in speeds]
    # A heap of (finish time with one more sample, worker).
    next_finish = [((size + 1) / speeds[k], k) for k, size in enumerate(sizes) if size < most]
    heapq.heapify(next_finish)
    for _ in range(total - sum(sizes)):
        _, worker = heapq.heappop(next_finish)
        sizes[worker] += 1
        if sizes[worker] < most:
            heapq.heappush(next_finish, ((sizes[worker] + 1) / speeds[worker], worker))
    return sizes
