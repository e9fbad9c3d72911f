"""Represent missing gradients in a dense vector.

A parameter without a gradient, or a row that a sparse gradient omits, is filled with negative
zeros. They count as zero in any arithmetic, but an IEEE 754 sum is -0.0 only if every term is. A
mean is therefore marked exactly where no worker had a gradient, without any extra communication,
and the mark survives parameter servers, checkpoints and recordings.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Sequence

import torch
from torch import Tensor

from ....tensors.parameters import Dense, Layout

MISSING = -0.0
_BYTES = {size: (1 << 8 * size - 1).to_bytes(size, sys.byteorder) for size in (2, 4, 8)}
"""The representation of -0.0, by element size."""


def _marked(values: Tensor) -> Tensor:
    return values.eq(0) & values.real.signbit()


def missing_tensors(tensors: Sequence[Tensor]) -> list[int]:
    """Return the indices of the dense tensors that are entirely marked as missing."""
    # The first element rules out nearly all. On a CPU, reading it directly avoids an operator call.
    if tensors[0].is_cpu:
        size = tensors[0].itemsize
        mark, read = _BYTES.get(size), ctypes.string_at
        candidates = [
            index
            for index, tensor in enumerate(tensors)
            if tensor.numel() and (address := tensor.data_ptr()) and read(address, size) == mark
        ]
    else:
        firsts = [t[(0,) * t.dim()] if t.numel() else t.new_ones(()) for t in tensors]
        candidates = _marked(torch.stack(firsts).cpu()).nonzero().view(-1).tolist()
    return [index for index in candidates if _marked(tensors[index]).all()]


def missing_parameters(gradient: Dense, layout: Layout) -> list[int]:
    """Return the indices of the parameters that have no gradient in a vector of shape (d,)."""
    if not isinstance(gradient, Tensor):
        return missing_tensors(gradient.tensors)
    if gradient.is_cpu and gradient.is_contiguous() and gradient.numel() == layout.size:
        address, size = gradient.data_ptr(), gradient.itemsize
        mark, read = _BYTES.get(size), ctypes.string_at
        return [
            index
            for index, span in enumerate(layout.spans)
            if span.start < span.stop
            and read(address + span.start * size, size) == mark
            and _marked(gradient[span]).all()
        ]
    return missing_tensors(layout.views(gradient))


def to_dense(gradient: Tensor) -> Tensor:
    """Convert a sparse COO gradient, marking the entries that it omits."""
    gradient = gradient.coalesce()
    dense = gradient.values().new_full(gradient.shape, MISSING)
    dense[tuple(gradient.indices())] = gradient.values() + 0.0  # Turns -0.0 into 0.0.
    return dense


def to_sparse(gradient: Tensor) -> Tensor:
    """Return the rows that are not marked as missing, as a sparse COO tensor."""
    rows = (~_marked(gradient).reshape(len(gradient), -1).all(dim=1)).nonzero().view(-1)
    with torch.sparse.check_sparse_tensor_invariants(enable=False):
        return torch.sparse_coo_tensor(rows[None], gradient[rows], gradient.shape)
