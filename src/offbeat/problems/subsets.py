"""Look through PyTorch's `Subset`, for many indices at once."""

from __future__ import annotations

import operator
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Subset


def reads_like(dataset: object, kind: type) -> bool:
    """Return whether a dataset is of this class, and does not override how samples are read."""
    methods = ("__getitem__", "__getitems__")
    return isinstance(dataset, kind) and all(
        getattr(type(dataset), name, None) is getattr(kind, name, None) for name in methods
    )


def _dtype_of(indices: Any) -> str:
    """Return the name of the type of some indices, judging a sequence by its first item."""
    if not isinstance(indices, Tensor | np.ndarray):
        indices = next(iter(indices), 0)
        if getattr(indices, "ndim", 0):
            return "object"
    return str(getattr(indices, "dtype", type(indices).__name__))


def are_integers(indices: Any) -> bool:
    # PyTorch reads a uint8 tensor as a mask.
    return _dtype_of(indices).startswith(("int", "uint", "torch.int"))


def reject_masks(dataset: Any) -> None:
    while reads_like(dataset, Subset):
        if _dtype_of(dataset.indices) in ("bool", "torch.bool"):
            raise ValueError(
                "the indices of a Subset must be integers, but they are a boolean mask; pass "
                "torch.as_tensor(mask).nonzero().flatten()"
            )
        dataset = dataset.dataset


def is_plain_subset(dataset: Any) -> bool:
    return reads_like(dataset, Subset) and are_integers(dataset.indices)


def inside_subsets(dataset: Any) -> Any:
    return inside_subsets(dataset.dataset) if is_plain_subset(dataset) else dataset


def look_up(indices: Any, rows: NDArray[Any]) -> NDArray[np.int64]:
    """Return `indices[row]` for each of the rows."""
    if isinstance(indices, Tensor):
        indices = indices.numpy(force=True)
    if isinstance(indices, np.ndarray):
        return indices[rows].astype(np.int64, copy=False)
    chosen = map(operator.index, map(indices.__getitem__, rows.ravel().tolist()))
    return np.fromiter(chosen, np.int64).reshape(rows.shape)


def resolve_subsets(dataset: Any, rows: NDArray[Any]) -> tuple[Any, NDArray[Any]]:
    """Return the dataset inside any nested subsets, and its indices of the samples in `rows`."""
    while is_plain_subset(dataset):
        rows = look_up(dataset.indices, rows)
        dataset = dataset.dataset
    return dataset, rows
