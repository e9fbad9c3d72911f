"""Read a dataset into two tensors, for `Supervised(preload=True)`."""

from __future__ import annotations

from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from offbeat.problems.batch import Batch, are_identical
from offbeat.problems.datasets import DatasetSplit, is_lazy_dataset, private_copy
from offbeat.problems.problem import DataError
from offbeat.problems.samples import Samples, Split
from offbeat.util.notices import say
from offbeat.util.random_state import comparable_random_state, keeping_random_state

MAX_BYTES = 2 << 30
"""The largest split that is preloaded."""
CHUNK_SIZE = 256
"""The most samples that are read at a time."""
CHUNK_BYTES = 16 << 20
"""The largest size of those samples, unless one alone is larger."""
CHECKED_SAMPLES = 256
"""The number of samples that are read twice to detect randomness."""
_RANDOM = "it has a random transform; to preload it, apply that transform in `augment` instead"

_copies = WeakKeyDictionary[Samples, DatasetSplit | None]()
"""The copy of each split, or None if it has none. Problems with the same splits share them."""


class NotPreloadable(Exception):
    """Its message says why a split is read on demand, and what to do."""


class Preloaded(TensorDataset):
    """The samples of a split. Its checksum covers only the public attributes, not the copy."""

    def __init__(self, split: DatasetSplit, inputs: Tensor, targets: Tensor) -> None:
        self.source = split.to("cpu")  # A new object, so that `_copies` does not hold its own key.
        self.targets = split.known_labels()  # They decide which samples are held out.
        self._tensors = inputs, targets

    @property
    def tensors(self) -> tuple[Tensor, ...]:  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._tensors


def preloaded(name: str, split: Samples) -> Samples:
    """Return a split in memory with the same samples, or else print why not and return `split`.

    The held-out samples, shards and batches stay the same, and final results agree up to rounding.
    Later changes to the dataset have no effect, and a rare random transform with its own generator
    may be frozen. A split is not preloaded if it:

    - Draws from a global generator, or gives other values when 256 of its samples are read twice.
    - Is a stream, or has a `collate_fn`.
    - Does not stack into one tensor of inputs and one of targets.
    - Would take more than 2 GiB.
    """
    if isinstance(split, Split) or split.is_one_tensor or not len(split):
        return split
    if split not in _copies:
        try:
            with keeping_random_state():
                _copies[split] = _read_all(split)
        except NotPreloadable as error:
            _copies[split] = None
            say(f"preload: the {name} set is read on demand, because {error}")
    return _copies[split] or split


def _read_all(split: Samples) -> DatasetSplit:
    """Return a copy of the split in memory, or raise NotPreloadable."""
    if not is_lazy_dataset(split):
        raise NotPreloadable("it is a stream or a custom split; pass a map-style Dataset")
    if split.collate_fn is not None:
        raise NotPreloadable("it has a collate_fn; pad the samples in the dataset instead")
    checked = private_copy(split).sample(CHECKED_SAMPLES)
    first = _read(checked, torch.arange(1))
    sample_bytes = max(1, sum(part.nbytes for part in first))
    _require_fitting(len(split) * sample_bytes)
    chunk_size = max(1, min(CHUNK_SIZE, CHUNK_BYTES // sample_bytes))
    if not _is_repeatable(checked, first, chunk_size):
        raise NotPreloadable(_RANDOM)
    return DatasetSplit(Preloaded(split, *_concatenate(private_copy(split), chunk_size)))


def _require_fitting(size: int) -> None:
    if size > MAX_BYTES:
        raise NotPreloadable(
            f"it would take {size / 2**30:.1f} GiB, and the limit is 2; use a subset, or return "
            "uint8 images and convert them in the model"
        )


def _concatenate(split: Samples, chunk_size: int) -> list[Tensor]:
    """Return all inputs and all targets, as `torch.cat` would, but hold one chunk at a time."""
    wholes: list[Tensor] = []
    for indices in torch.arange(len(split)).split(chunk_size):
        parts, start = _read(split, indices), int(indices[0])
        wholes = wholes or [part.new_empty(len(split), *part.shape[1:]) for part in parts]
        for k, part in enumerate(parts):
            wholes[k] = _promoted(wholes[k], part, start)
            wholes[k][indices] = part.to(wholes[k].dtype)
        _require_fitting(sum(whole.nbytes for whole in wholes))
        del parts  # Free the chunk before the next one is read.
    return wholes


def _promoted(whole: Tensor, part: Tensor, filled: int) -> Tensor:
    """Return `whole` in a dtype that also holds `part`, keeping its first `filled` rows."""
    if part.shape[1:] != whole.shape[1:]:
        raise NotPreloadable("its samples differ in shape; make them equal")
    try:
        dtype = torch.promote_types(whole.dtype, part.dtype)
    except RuntimeError as error:
        raise NotPreloadable("its samples differ in dtype; make them equal") from error
    if dtype == whole.dtype:
        return whole
    _require_fitting(whole.numel() * dtype.itemsize)
    promoted = torch.empty_like(whole, dtype=dtype)
    promoted[:filled] = whole[:filled]
    return promoted


def _is_repeatable(split: Samples, first: Batch, chunk_size: int) -> bool:
    """Return whether two reads of each sample agree. `first` is one read of the first sample."""
    agree = are_identical(first, _read(split, torch.arange(1)))
    # Never stop early, so that the draws from a transform's generator do not depend on the chunks.
    for start in range(1, len(split), chunk_size):
        indices = torch.arange(start, min(start + chunk_size, len(split)))
        agree &= are_identical(_read(split, indices), _read(split, indices))
    return agree


def _read(split: Samples, indices: Tensor) -> Batch:
    state = comparable_random_state()
    try:
        batch = split.batch(indices)
    except DataError as error:
        raise NotPreloadable(f"its samples cannot be stacked: {error}") from error
    if comparable_random_state() != state:
        raise NotPreloadable(_RANDOM)
    if not all(type(part) is Tensor and part.layout == torch.strided for part in batch):
        raise NotPreloadable("its batches are not two tensors; return (input, target) pairs")
    return batch
