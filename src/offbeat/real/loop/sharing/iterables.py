"""The iterable that `DistributedOptimizer.share` returns.

In a *shared loop*, faster workers take more of the items, so that no worker waits for a slow one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

from .batches import BatchLoop
from .job import SharingJob, require_shareable
from .loading import SHAREABLE_LOADER, Prefetcher, is_stream, shards_of
from .steps import StepLoop

_BALANCING = "use optimizer.balance(loader) with AllReduceSGD"


class Shared:
    """Each iteration over this is one shared loop. Its length is a worker's average share."""

    def __init__(self, items: DataLoader[Any] | range, job: SharingJob) -> None:
        require_shareable(job.method)
        if not isinstance(items, DataLoader | range):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(
                f"share() takes a DataLoader or a range, got {type(items).__name__}; apply "
                "wrappers such as enumerate or tqdm to its result"
            )
        if isinstance(items, DataLoader) and job.workers > 1 and shards_of(items) is None:
            raise ValueError(
                f"share() cannot load another rank's batches with this {type(items).__name__}; "
                f"pass {SHAREABLE_LOADER}, or "
                + ("use share(range(steps))" if is_stream(items) else _BALANCING)
            )
        self._items, self._job = items, job

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        if self._job.workers == 1:
            return iter(self._items)
        if isinstance(self._items, range):
            return iter(StepLoop(self._items, self._job))
        shards = shards_of(self._items)
        assert shards is not None
        return iter(BatchLoop(shards, Prefetcher(self._items), _BALANCING))
