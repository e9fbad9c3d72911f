"""Load any rank's batches with this rank's `DataLoader` and its worker processes.

A worker that takes over another's batches needs two things. `Shards` computes the indices that the
other rank's sampler yields, and `Prefetcher` loads arbitrary indices through a copy of the user's
loader.
"""

from __future__ import annotations

import copy
import json
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Self
from weakref import WeakKeyDictionary

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from ....util.private_names import require
from ....util.random_state import keeping_random_state
from ....util.torch_private import KEPT_ITERATOR, PREFETCH
from ...rendezvous.rendezvous import Rendezvous

SHAREABLE_LOADER = "a plain DataLoader with a DistributedSampler"
_PERSISTENT_COPIES = WeakKeyDictionary[DataLoader[Any], DataLoader[Any]]()
"""The copy of each loader whose worker processes outlive an epoch."""


@dataclass(frozen=True)
class Shards:
    """How an epoch is partitioned.

    Args:
        index: The number of this rank's *shard*, the batches that its sampler yields.
        batches: Returns the sample indices of each batch of a shard.
        partition: A description of the sampler's settings, which must be the same on all ranks.
        subclass: The sampler's class, if it is not known to compute other ranks' shards.
    """

    index: int
    count: int
    batches: Callable[[int], list[Any]]
    partition: str = ""
    subclass: type | None = None

    def obstacle(self, own: list[Any], ranks: Rendezvous, key: str) -> str | None:
        """Return why the shards cannot be shared, or None if they can. This is a collective.

        `own` is this rank's batches. Each rank also computes the next shard, and the checksums of
        those guesses must equal the actual ones.
        """
        next_index, guess = (self.index + 1) % self.count, None
        with suppress(Exception):  # A subclass need not expect its rank to change.
            guess = checksum(self.batches(next_index))
        value = json.dumps([len(own), (self.index, checksum(own)), (next_index, guess)])
        lengths, actual, guesses = zip(
            *map(json.loads, ranks.exchange(key, value).values()), strict=True
        )
        if len(set(lengths)) > 1:
            return f"it gives the ranks between {min(lengths)} and {max(lengths)} batches"
        if sorted(actual) != sorted(guesses, key=lambda pair: pair[0]):
            return (
                "one rank cannot compute another's indices with it, as happens if it draws from a "
                "global generator or stores its indices"
            )
        return None


def checksum(batches: list[Any]) -> int:
    return zlib.crc32(repr(batches).encode())


def is_stream(loader: DataLoader[Any]) -> bool:
    return isinstance(loader.dataset, IterableDataset)


def shards_of(loader: DataLoader[Any]) -> Shards | None:
    """Return the shards of the current epoch, or None if another rank's cannot be computed."""
    batch_sampler: Any = loader.batch_sampler
    sampler = loader.sampler if batch_sampler is None else getattr(batch_sampler, "sampler", None)
    is_plain = type(loader).__iter__ is DataLoader.__iter__
    if not (is_plain and isinstance(sampler, DistributedSampler)):
        return None
    if batch_sampler is not None and type(batch_sampler) is not BatchSampler:
        return None
    initial_sampler = copy.copy(sampler)  # A subclass may advance its epoch when it is iterated.

    def batches_of(shard: int) -> list[Any]:
        if shard == initial_sampler.rank:
            indices = list(sampler)
        else:
            other = copy.copy(initial_sampler)
            other.rank = shard
            with keeping_random_state():
                indices = list(other)
        if batch_sampler is None:
            return indices
        return list(BatchSampler(indices, batch_sampler.batch_size, batch_sampler.drop_last))

    if type(sampler) is not DistributedSampler:
        return Shards(sampler.rank, sampler.num_replicas, batches_of, subclass=type(sampler))
    order = f"seed {sampler.seed} and epoch {sampler.epoch}" if sampler.shuffle else "no shuffling"
    partition = f" of {len(sampler)} samples with {order}"
    return Shards(sampler.rank, sampler.num_replicas, batches_of, partition)


class _Requests(deque[Any]):
    """A sampler that can be refilled after it has run out."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if not self:
            raise StopIteration
        return self.popleft()


class Prefetcher:
    """Loads requested batches in order, as far ahead as the loader would."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        # The copy of the loader gets its indices from `_Requests` instead of the user's sampler.
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        if (loader_copy := _PERSISTENT_COPIES.get(loader)) is None:
            require(KEPT_ITERATOR)
            loader_copy = copy.copy(loader)
            vars(loader_copy).update(
                {name: _Requests(), "in_order": True, KEPT_ITERATOR.name: None}
            )
            if loader.persistent_workers:
                _PERSISTENT_COPIES[loader] = loader_copy
        self.depth: int = loader.num_workers * (loader.prefetch_factor or 0)
        """The number of batches that the loader's processes work on at a time."""
        self._requests: _Requests = getattr(loader_copy, name)
        self._requests.clear()
        self._iterator: Iterator[Any] = iter(loader_copy)
        self._pending = self._cancelled = 0
        """The batches in `_requests` or in flight in the iterator, and how many of them to skip."""

    def request(self, batches: Iterable[Any]) -> None:
        for indices in batches:
            self._requests.append(indices)
            self._pending += 1
        # The iterator prefetches only one batch per batch consumed, so refill a drained pipeline.
        while self._requests and self._pending - len(self._requests) < self.depth:
            PREFETCH.of(self._iterator)()

    def cancel(self) -> None:
        """Drop all requested batches."""
        self._pending = self._cancelled = self._pending - len(self._requests)
        self._requests.clear()

    def take(self) -> Any:
        """Return the next requested batch, after skipping those that were cancelled in flight."""
        while self._cancelled:
            self._pending, self._cancelled = self._pending - 1, self._cancelled - 1
            with suppress(Exception):  # The rank that got this batch sees the error.
                next(self._iterator)
        self._pending -= 1
        return next(self._iterator)
