"""Refuse a dataset that edits its stored samples as it reads them.

A `DataLoader` with workers hides that mistake, since it starts new processes in each epoch.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from ..experiments.identity.reachable import Reachable, keeping_generators
from ..problems import Data, DatasetSplit
from ..problems.batch import are_identical, leaves
from ..problems.datasets import is_lazy_dataset
from ..problems.seeding import GlobalRandomState

CHECKED_SAMPLES = 6
"""A random edit, such as a flip, spares some samples."""
MAX_SEARCHED = 1000
"""The longest container in which generators are sought."""
_verdicts: Any = WeakIdKeyDictionary()
"""Whether each dataset edits its samples."""


def require_unedited_samples(data: Data) -> None:
    """Raise ValueError if reading a sample changes what an earlier read of it has returned."""
    for name in ("train", "validation", "test"):
        split = getattr(data, name)
        if is_lazy_dataset(split) and split.obstacle_to_batching() and _is_edited(split):
            raise ValueError(
                f"the {name} dataset, {type(split.dataset).__name__}, modifies its samples in "
                "place, so they change at every read; in __getitem__ or its transform, copy the "
                "sample first, as with clone() or copy(), and then load the data again"
            )


def _is_edited(split: DatasetSplit) -> bool:
    # The user's code may raise anything, which a run then reports. A list has no weak reference.
    with suppress(Exception):
        if _verdicts.get(split.dataset) is None:
            _verdicts[split.dataset] = _edits_samples(split.sample(CHECKED_SAMPLES + 1))
        return _verdicts[split.dataset]
    return False


class _OutsideData(Reachable):
    """Skips long containers, such as a list of a million files, which would take seconds."""

    def digest(self, value: Any, *, files: bool = True) -> int:
        is_data = isinstance(value, list | tuple | dict) and len(value) > MAX_SEARCHED
        return 0 if is_data else super().digest(value, files=files)


def _edits_samples(split: DatasetSplit) -> bool:
    generators = _OutsideData(split.dataset).generators

    def read(index: int) -> list[Any]:
        # With the same random numbers, a sample's own buffer gets the same values again.
        with keeping_generators(generators, seed=index), GlobalRandomState(index).active():
            return leaves(split._read(torch.tensor([index])))

    for index in range(len(split) - 1):
        first = [leaf for leaf in read(index) if isinstance(leaf, Tensor | np.ndarray)]
        values = _copied(first)
        read(index + 1)
        if not are_identical(_copied(first), values):  # All samples share a buffer.
            return False
        read(index)
        if not are_identical(_copied(first), values):
            return True
    return False


def _copied(arrays: list[Any]) -> list[Any]:
    return [each.clone() if isinstance(each, Tensor) else each.tobytes() for each in arrays]
