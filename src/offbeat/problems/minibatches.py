"""Order a worker's samples into minibatches.

That depends only on seeds and sizes, so a worker sees the same batches in every runtime.
"""

import threading
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.partition import _check_seed

MAX_KEPT_BYTES = 256 << 20
"""The memory for the permutations of the epochs that slower workers have yet to reach."""


class Batches:
    """The minibatches of one worker, indexed by step.

    Each epoch shuffles the shard, seeded by (seed, rank, epoch), and drops the last incomplete
    batch. Steps can be accessed in any order; the latest permutation is cached.

    Args:
        shard_indices: the worker's sample indices (n,).
        batch_size: batch size, at most n.
        seed: seed for shuffling.
        rank: the worker's rank.

    Raises:
        ValueError: if the batch size exceeds the shard size, or an argument is out of range.
    """

    def __init__(self, shard_indices: Tensor, batch_size: int, seed: int, rank: int) -> None:
        if batch_size < 1:
            raise ValueError(f"batch_size must be at least 1, not {batch_size}")
        if batch_size > len(shard_indices):
            raise ValueError(
                f"worker {rank} holds {len(shard_indices)} samples, fewer than batch_size "
                f"{batch_size}: use a smaller problem.batch_size, fewer workers or more samples"
            )
        if rank < 0:
            raise ValueError(f"rank must not be negative, not {rank}")
        _check_seed(seed)
        self._shard = shard_indices.to(torch.int64).numpy()
        self._batch_size = batch_size
        self._key = (seed, rank)
        self._epoch: int | None = None
        self._order = self._shard
        self._per_epoch = len(shard_indices) // batch_size
        self.samples = len(shard_indices)

    @property
    def per_epoch(self) -> int:
        """The number of minibatches per epoch."""
        return self._per_epoch

    def indices(self, step: int) -> Tensor:
        """Return the sample indices (b,) for `step` >= 0, as a view that must not be modified."""
        return torch.from_numpy(self.array(step))

    def array(self, step: int) -> NDArray[np.int64]:
        """Return `indices(step)` as a NumPy array."""
        epoch, place = divmod(step, self._per_epoch)
        if epoch != self._epoch:
            if epoch < 0:
                raise ValueError("steps are numbered from 0")
            self._order, self._epoch = self._order_of(epoch), epoch
        start = place * self._batch_size
        return self._order[start : start + self._batch_size]

    def _order_of(self, epoch: int) -> NDArray[np.int64]:
        return _SHUFFLER.shuffled(self._shard, self._key, epoch)


class ReshuffledBatches(Batches):
    """The minibatches of a worker whose shard is its part of a new permutation in each epoch."""

    def __init__(self, samples: int, workers: int, batch_size: int, seed: int, rank: int) -> None:
        share = samples // workers
        super().__init__(torch.arange(rank * share, (rank + 1) * share), batch_size, seed, rank)
        self._permutations = _shared.setdefault((samples, seed), _Permutations(samples, seed))

    def _order_of(self, epoch: int) -> NDArray[np.int64]:
        return self._permutations.of(epoch)[self._shard].astype(np.int64)


class _Permutations:
    """The latest permutations of a run. It keeps more of them as its workers drift apart."""

    def __init__(self, samples: int, seed: int) -> None:
        self._samples = samples
        self._seed = seed
        self._kept: dict[int, NDArray[Any]] = {}
        self._capacity = 2

    def of(self, epoch: int) -> NDArray[Any]:
        order = self._kept.pop(epoch, None)
        if order is None:
            order = np.random.default_rng([self._seed, epoch, 1]).permutation(self._samples)
            order = order.astype(np.min_scalar_type(self._samples))
            is_behind = epoch < max(self._kept, default=0)
            if is_behind and self._capacity * order.nbytes < MAX_KEPT_BYTES:
                self._capacity += 1
        self._kept[epoch] = order
        if len(self._kept) > self._capacity:
            del self._kept[next(iter(self._kept))]  # The least recently used.
        return order


_shared = WeakValueDictionary[tuple[int, int], _Permutations]()
"""By the number of samples and the seed. The workers of a run hold the values."""


class _Shuffler(threading.local):
    """Reuses one Philox generator for all workers, because setting its key and counter is cheap."""

    def __init__(self) -> None:
        self._bits = np.random.Philox(key=0)
        self._state: Any = {**self._bits.state, "buffer": (0, 0, 0, 0)}
        """A template of the generator's state, in which `shuffled` sets the key and counter."""
        self._shuffle = np.random.Generator(self._bits).shuffle

    def shuffled(
        self, indices: NDArray[np.int64], key: tuple[int, int], epoch: int
    ) -> NDArray[np.int64]:
        """Return a permutation of `indices` that depends only on `key` and `epoch`."""
        if len(indices) == 1:  # Every gradient of an `Objective` is an epoch.
            return indices
        self._state["state"] = {"counter": (0, 0, 0, epoch), "key": key}
        self._bits.state = self._state
        order = indices.copy()
        self._shuffle(order)
        return order


_SHUFFLER = _Shuffler()


class StreamBatches:
    """The minibatches of one worker from a stream, whose batches go to the workers in turn."""

    def __init__(self, length: int, batch_size: int, workers: int, rank: int) -> None:
        if length < batch_size * workers:
            raise ValueError(
                f"the stream has {length} training samples, fewer than batch_size {batch_size} "
                f"for each of {workers} workers: use a smaller problem.batch_size or fewer workers"
            )
        self._length = length
        self._batch_size = batch_size
        self._workers = workers
        self._rank = rank
        self.samples = length // workers
        self.per_epoch = self.samples // batch_size

    def indices(self, step: int) -> Tensor:
        """Return the indices (b,) into a `StreamSplit` for `step`."""
        epoch, place = divmod(step * self._workers + self._rank, self._length // self._batch_size)
        return epoch * self._length + place * self._batch_size + torch.arange(self._batch_size)

    def array(self, step: int) -> NDArray[np.int64]:
        """Return `indices(step)` as a NumPy array."""
        return self.indices(step).numpy()
