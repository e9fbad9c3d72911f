"""Put an `Epoch` between a `DataLoader` and its batch sampler, if the loader allows that."""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, Dataset, IterableDataset

from ....util.torch_private import KEPT_ITERATOR
from .settings import Balance

_MAX_STATE_PARTS = 32
"""`state_of` summarizes a longer container by its length."""


def _samplers(loader: DataLoader[Any]) -> list[Any]:
    """Return the samplers with which Accelerate shards and skips batches, then the one inside."""
    samplers: list[Any] = [loader.batch_sampler]
    while type(samplers[-1]).__module__ == "accelerate.data_loader":
        samplers.append(samplers[-1].batch_sampler)
    return samplers


def _batch_sampler(loader: DataLoader[Any]) -> Any:
    return _samplers(loader)[-1]


def batch_size_of(loader: DataLoader[Any]) -> int:
    """Return the batch size of one rank, which Accelerate's `split_batches` reduces."""
    size: int = _batch_sampler(loader).batch_size
    for outer in _samplers(loader):
        size //= outer.num_processes if getattr(outer, "split_batches", False) else 1
    return size


def has_stateful_sampler(loader: DataLoader[Any]) -> bool:
    """Return whether the script can save the sampler's position, which reading ahead would move."""
    return hasattr(getattr(_batch_sampler(loader), "sampler", None), "state_dict")


def state_of(value: Any, depth: int = 5) -> Any:
    """Summarize a sampler's attributes. The result changes if it counts what it has yielded."""
    if isinstance(value, int | np.integer):
        return value
    if isinstance(value, Tensor | np.ndarray):
        return value.tolist() if math.prod(value.shape) == 1 else None
    if not depth or isinstance(value, Dataset):
        return None
    parts = (
        value if isinstance(value, dict | list | deque | set) else getattr(value, "__dict__", {})
    )
    if len(parts) > _MAX_STATE_PARTS:
        return len(parts)
    return [state_of(x, depth - 1) for x in (parts.values() if isinstance(parts, dict) else parts)]


def has_indices(loader: DataLoader[Any]) -> bool:
    return loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset)


def why_not_divisible(
    loader: DataLoader[Any], min_batch_size: int, settings: Balance, *, is_accelerated: bool
) -> str | None:
    """Return why this loader's batches cannot be divided, or None if they can.

    Args:
        is_accelerated: Whether a loader of Accelerate draws from this one.
    """
    if isinstance(loader.dataset, IterableDataset):
        return f"{type(loader.dataset).__name__} is an iterable dataset, which has no indices"
    if loader.batch_sampler is None:
        return "the loader has batch_size=None, so it does not form batches from samples"
    if type(sampler := _batch_sampler(loader)).__iter__ is not BatchSampler.__iter__:
        return f"the batch sampler {type(sampler).__name__} may group samples or vary in size"
    if is_accelerated and not any(hasattr(each, "num_processes") for each in _samplers(loader)):
        return "rank 0 loads the batches of all ranks, as under Accelerate's dispatch_batches=True"
    if loader.num_workers and not getattr(loader, "in_order", True):
        return "the loader has in_order=False, so a batch's weight is unknown"
    if (size := batch_size_of(loader)) <= min_batch_size:
        return f"a batch size of {size} is too small to divide"
    if (limit := settings.max_batch_size) is not None and limit <= size:
        return f"{settings.name('max_batch_size')} is {limit}, and each rank has {size} already"
    return None


class EpochSampler:
    """Wraps a batch sampler, and passes each of its iterators through `begin`."""

    def __init__(self, sampler: Any, begin: Callable[[Iterator[Any]], Iterator[Any]]) -> None:
        self._sampler, self._begin = sampler, begin

    def __iter__(self) -> Iterator[Any]:
        return self._begin(iter(self._sampler))

    def __len__(self) -> int:
        return len(self._sampler)


def iterate(
    original: Callable[..., Any], loader: DataLoader[Any], sampler: EpochSampler, is_new: bool
) -> Any:
    """Return an iterator over a copy of the loader that uses `sampler` as its batch sampler.

    The copy is needed because a `DataLoader` does not allow its batch sampler to be replaced.

    Args:
        original: The unpatched `DataLoader.__iter__`.
        is_new: Whether this is the first such call for the loader. An iterator that it has kept
            for its persistent workers still uses the old sampler then, so it is discarded.
    """
    loader_copy = copy.copy(loader)
    vars(loader_copy)["batch_sampler"] = sampler
    if is_new:
        vars(loader_copy)[KEPT_ITERATOR.name] = None
    iterator = original(loader_copy)
    # Store the iterator on the original too, so that persistent workers are reused.
    setattr(loader, KEPT_ITERATOR.name, KEPT_ITERATOR.of(loader_copy))
    return iterator


class WatchedIterator(Iterator[Any]):
    """Wraps a loader's iterator. It calls `on_draw` after each `next`, and `on_drop` when freed."""

    def __init__(
        self, iterator: Any, on_draw: Callable[[bool], None], on_drop: Callable[[], None]
    ) -> None:
        self._iterator, self._on_draw, self._on_drop = iterator, on_draw, on_drop

    def __next__(self) -> Any:
        has_ended = False
        try:
            return next(self._iterator)
        except StopIteration:
            has_ended = True
            raise
        finally:
            self._on_draw(has_ended)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterator"), name)

    def __del__(self) -> None:
        self._on_drop()
