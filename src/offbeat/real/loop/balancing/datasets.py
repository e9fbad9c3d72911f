"""Check that all ranks have the same dataset, by comparing a few of its samples.

A fast rank loads samples by the indices that a slow rank gives away, which is wrong if an index
means another sample there. So each rank posts a `fingerprint`, and `Agreement` stops balancing
unless they match.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from ....util.random_state import keeping_random_state, seed_cpu_generators
from ....util.torch_private import with_subclass_overrides
from .settings import CannotBalance

Fingerprint = list[list[float]]
"""A row with a checksum of the dataset's length, and then a row for each probed sample.

A sample's row has one number per part, such as its image and its label. Random parts are NaN.
"""
PROBED_SAMPLES = 4
_FINGERPRINTS = WeakKeyDictionary[DataLoader[Any], Fingerprint]()


def fingerprint(loader: DataLoader[Any]) -> Fingerprint:
    """Return the fingerprint of a loader's dataset.

    Samples are loaded in a worker process if the loader has any, since some datasets need that.
    """
    if loader not in _FINGERPRINTS:
        workers = min(loader.num_workers, 1)
        probe = DataLoader(
            _Probe(loader.dataset),
            batch_size=None,
            sampler=[0],
            num_workers=workers,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context if workers else None,
            generator=torch.Generator(),  # Otherwise it would draw from the global one.
        )
        try:
            (_FINGERPRINTS[loader],) = probe
        except Exception:  # The script's `worker_init_fn` may reject another dataset.
            _FINGERPRINTS[loader] = [_length_row(loader.dataset)]
    return _FINGERPRINTS[loader]


def require_alike(fingerprints: Sequence[Fingerprint]) -> None:
    """Raise CannotBalance unless the fingerprints match. Processors may round differently."""
    for other in fingerprints[1:]:
        pairs = [
            (a, b)
            for row, other_row in zip(fingerprints[0], other, strict=False)
            for a, b in zip(row, other_row, strict=False)
            if not math.isnan(a + b)
        ]
        if not all(math.isclose(a, b, rel_tol=1e-4) for a, b in pairs):
            raise CannotBalance("the ranks have different datasets, and cannot load each other's")
        if len(pairs) == 1:  # These are the lengths.
            raise CannotBalance(
                "the ranks may have different datasets: no sample could be compared, since those "
                "tried were unreadable or random"
            )


class _Probe(Dataset[Fingerprint]):
    """A dataset whose only item is the fingerprint of another dataset."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getattr__(self, name: str) -> Any:
        """Forward to the wrapped dataset, which a `worker_init_fn` may need to set up."""
        return getattr(vars(self).get("_dataset"), name)

    def __getitem__(self, _: int) -> Fingerprint:
        length = len(self._dataset) if hasattr(self._dataset, "__len__") else 0
        rows: Fingerprint = [_length_row(self._dataset)]
        for index in np.linspace(0, length - 1, min(PROBED_SAMPLES, length), dtype=int).tolist():
            # Load the sample twice. Parts that differ are random, and must not be compared.
            pairs = zip(self._load(index), self._load(index), strict=False)
            rows.append([a if a == b else math.nan for a, b in pairs])
        return rows

    def _load(self, index: int) -> list[float]:
        """Summarize one sample. Random augmentations get the same seed on all ranks."""
        # This may run inside a tensor subclass's `backward`, which disables `__torch_function__`.
        with keeping_random_state(), with_subclass_overrides():
            seed_cpu_generators(0, 0, 0)
            try:
                return [*_summarize(self._dataset[index])]
            except Exception:  # It may be unreadable, or the dataset may take other kinds of index.
                return []


def _length_row(dataset: Any) -> list[float]:
    """Return a checksum of the length, since `require_alike` would accept two close lengths."""
    return [*_summarize(str(len(dataset) if hasattr(dataset, "__len__") else 0))]


def _summarize(value: Any, depth: int = 4) -> Iterator[float]:
    """Yield one number for each tensor, array, image, text or number in a sample."""
    if isinstance(value, str | bytes):
        yield zlib.crc32(value.encode() if isinstance(value, str) else value)
    elif isinstance(value, np.ndarray) and value.dtype.kind in "OSU":  # Objects or text.
        yield from _summarize(value.tolist(), depth)
    elif isinstance(value, Tensor | int | float) or hasattr(value, "__array_interface__"):
        array = value.detach().to_dense().cpu() if isinstance(value, Tensor) else np.array(value)
        values = torch.as_tensor(array).flatten()
        values = values.abs().double() if values.is_complex() else values.double().abs()
        # Give each position its own weight, so that the order of the elements matters.
        yield float(values @ torch.linspace(1, 2, len(values), dtype=torch.float64))
    elif depth:  # Descend into a container, or into the attributes of any other object.
        parts = value if isinstance(value, Mapping | Sequence) else getattr(value, "__dict__", ())
        for part in parts.values() if isinstance(parts, Mapping) else parts:
            yield from _summarize(part, depth - 1)
