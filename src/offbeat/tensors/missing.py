"""Represent missing gradients in a dense vector.

A parameter without a gradient, or a row that a sparse gradient omits, is filled with negative
zeros. They count as zero in any arithmetic, but an IEEE 754 sum is -0.0 only if every term is. A
mean is therefore marked exactly where no worker had a gradient, without any extra communication,
and the mark survives parameter servers, checkpoints and recordings.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from .mixed_precision import MixedPrecisionOptimizer
from .parameters import Dense, Layout

MISSING = -0.0
_UNSIGNED = {2: ctypes.c_uint16, 4: ctypes.c_uint32, 8: ctypes.c_uint64}
"""The integer type that reads an element's bits, by element size."""


def is_marked(values: Tensor) -> Tensor:
    return values.eq(0) & values.real.signbit()


def _marked_at(addresses: Sequence[int], size: int) -> list[int]:
    """Return the indices of the non-null addresses that hold -0.0 in `size` bytes."""
    if size not in _UNSIGNED:
        return []
    read, mark = _UNSIGNED[size].from_address, 1 << 8 * size - 1
    return [index for index, at in enumerate(addresses) if at and read(at).value == mark]


def missing_tensors(tensors: Sequence[Tensor]) -> list[int]:
    """Return the indices of the dense tensors that are entirely marked as missing."""
    # The first element rules out nearly all. On a CPU, reading it directly avoids an operator call.
    if tensors[0].is_cpu:
        addresses = [tensor.numel() and tensor.data_ptr() for tensor in tensors]
        candidates = _marked_at(addresses, tensors[0].itemsize)
    else:
        firsts = [t[(0,) * t.dim()] if t.numel() else t.new_ones(()) for t in tensors]
        candidates = is_marked(torch.stack(firsts).cpu()).nonzero().view(-1).tolist()
    return [index for index in candidates if is_marked(tensors[index]).all()]


def missing_parameters(gradient: Dense, layout: Layout) -> list[int]:
    """Return the indices of the parameters that have no gradient in a vector of shape (d,)."""
    if not isinstance(gradient, Tensor):
        return missing_tensors(gradient.tensors)
    if gradient.is_cpu and gradient.is_contiguous() and gradient.numel() == layout.size:
        first, size, spans = gradient.data_ptr(), gradient.itemsize, layout.spans
        addresses = [first + span.start * size if span.start < span.stop else 0 for span in spans]
        return [i for i in _marked_at(addresses, size) if is_marked(gradient[spans[i]]).all()]
    return missing_tensors(layout.views(gradient))


def marked_gradients(loss: Tensor, parameters: Sequence[nn.Parameter]) -> Sequence[Tensor]:
    """Return the gradients, with negative zeros only where the loss does not use a parameter."""
    found = torch.autograd.grad(loss, parameters, allow_unused=True)
    return list(map(_marked, found, parameters))


def _marked(gradient: Tensor | None, parameter: Tensor) -> Tensor:
    if gradient is None:
        return torch.full_like(parameter, MISSING)
    if gradient.is_sparse:
        return gradient
    return gradient.add_(0.0) if gradient.is_contiguous() else gradient + 0.0


class SkippingOptimizer(MixedPrecisionOptimizer):
    """Leaves `.grad` None where the gradient is marked as missing, as a plain loop does."""

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        if not self.is_separate and missing_parameters(gradient, self._layout):
            self.separate()
        super().step(gradient, scale)

    def keep(self, part: slice) -> None:
        self.separate()  # Tensors cannot be separated once they are cut.
        super().keep(part)

    def _gradient_of(self, index: int, tensor: Tensor) -> Tensor | None:
        return None if missing_tensors([tensor]) else super()._gradient_of(index, tensor)
