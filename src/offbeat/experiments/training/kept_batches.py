"""Keep the batches that a run's evaluations read from a dataset, so that each is read only once."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import ClassVar
from weakref import WeakSet

import torch
from torch import Tensor
from torch.utils.data import Subset

from ...problems import Data, DatasetSplit, Samples
from ...problems.batch import Batch, are_identical, leaves, to_device
from ...problems.datasets import is_lazy_dataset
from ...util.random_state import comparable_random_state

MAX_BYTES = 256 << 20
"""The size of all kept batches in a process."""
CHECKED_SAMPLES = 16
"""The number of samples that each pass reads again, to see whether the dataset has changed."""
_CONSTANTS = str | int | float | None


class KeptBatches:
    """The batches that one run keeps.

    It keeps up to 256 MiB from a map-style dataset, unless reading them draws from a global
    generator. Each evaluation reads the first 16 samples again, and reads all if those have
    changed. A change to later samples alone goes unnoticed, as may a rare random transform that has
    its own generator. With `plain`, a run keeps nothing.
    """

    _all: ClassVar[WeakSet[KeptBatches]] = WeakSet()

    def __init__(self) -> None:
        self.entries: dict[object, tuple[Batch | None, Batch]] = {}
        """For each batch, its samples that are checked, if any, and the whole batch."""
        self._nbytes = 0
        self._all.add(self)

    def wrap(self, data: Data) -> Data:
        """Return the data with splits that keep their batches here."""
        splits = data.train, data.validation, data.test
        # Key by identity, so that splits that are one object remain one object.
        wrapped = {id(s): _KeepingSplit(s, self) if is_lazy_dataset(s) else s for s in splits}
        train, validation, test = (wrapped[id(split)] for split in splits)
        return replace(data, train=train, validation=validation, test=test)

    def add(self, key: object, head: Batch | None, batch: Batch) -> None:
        """Keep a copy of a batch, if it fits and consists only of plain tensors and values."""
        values = [leaf for leaf in leaves((head, batch)) if not isinstance(leaf, _CONSTANTS)]
        if all(type(v) is Tensor and v.layout == torch.strided and v.is_leaf for v in values):
            nbytes = sum(value.untyped_storage().nbytes() for value in values)
            if nbytes + sum(each._nbytes for each in self._all) <= MAX_BYTES:
                self.entries[key] = copy.deepcopy((head, batch))
                self._nbytes += nbytes

    def clear(self) -> None:
        self.entries, self._nbytes = {}, 0


class _KeepingSplit(DatasetSplit):
    """Gives the batches of `split`. Its subsets, from `take`, keep theirs too."""

    def __init__(self, split: DatasetSplit, kept: KeptBatches) -> None:
        vars(self).update(vars(split))
        self._kept = kept
        self._unkept: set[object] = set()
        """The batches that are random, have changed or do not fit."""
        dataset = split.dataset
        while type(dataset) is Subset:
            dataset = dataset.dataset
        # A function of the whole batch, such as padding, must never see only a part of one.
        self._may_divide = split.collate_fn is None and not hasattr(dataset, "__getitems__")

    def batches(self, size: int) -> Iterator[Batch]:
        return self.batches_at(torch.arange(len(self)).split(size))

    def batches_at(self, batches: Iterable[Tensor]) -> Iterator[Batch]:
        on_cpu, unchecked, is_kept = self.to("cpu"), CHECKED_SAMPLES, True
        for indices in batches:
            # Once a batch is not kept, nothing vouches for the later ones.
            if is_kept:
                batch, is_kept = on_cpu._kept_batch(indices, max(0, unchecked))
                yield batch if self._device == "cpu" else to_device(batch, self._device)
            else:
                yield self.batch(indices)
            unchecked -= len(indices)

    def _kept_batch(self, indices: Tensor, checked: int) -> tuple[Batch, bool]:
        """Return a batch after reading at least `checked` samples, and whether it is kept."""
        key = id(self.dataset), checked, self._dataset_indices(indices).numpy().tobytes()
        if key in self._unkept:
            return self.batch(indices), False
        count = checked if self._may_divide or not checked else len(indices)
        state = comparable_random_state()
        samples = self._read(indices[:count]) if count else []
        head = self._collate(samples) if count else None
        entry = self._kept.entries.get(key)
        if entry and are_identical(entry[0], head):
            return copy.deepcopy(entry[1]), True
        if head is not None and count >= len(indices):
            batch = head
        else:
            rest = self._read(indices[count:])
            batch = self._collate([*samples, *rest] if count else rest)
        if entry is None and comparable_random_state() == state:
            self._kept.add(key, head, batch)
        if entry or key not in self._kept.entries:
            self._unkept.add(key)
        return batch, key not in self._unkept


def batches_at(split: Samples, batches: Iterable[Tensor]) -> Iterator[Batch]:
    """Return the batch at each tensor of indices, as one pass over a set."""
    is_keeping = isinstance(split, _KeepingSplit)
    return split.batches_at(batches) if is_keeping else map(split.batch, batches)
