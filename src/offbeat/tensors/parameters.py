"""Flat parameters: one vector per node, with the named, shaped views that optimizers see.

`Layout` locates each parameter in the vector, whose length is called d. A gradient is such a
vector too, or else a `SparseVector` or `PiecewiseVector` that can be converted to one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor, nn

from .vectors import concatenate

ALIGNMENT = 64
"""The byte alignment of PyTorch's allocations. A matrix product's rounding may depend on it."""
DEVICE_ALIGNMENT = 512
"""The same on an accelerator."""

COPIED = 1 << 20
"""The vector size in bytes up to which making a copy is cheaper than avoiding it."""
CUT_MULTIPLE = 64
"""The number of elements at whose multiples a tensor can be cut without changing any rounding.

PyTorch computes the tail of a tensor, which fills no vector register, with instructions that may
round differently. Cutting at these points creates no additional tail.
"""


@dataclass(frozen=True, kw_only=True, eq=False)
class SparseVector:
    """A vector (d,) stored as the indices and values of its possibly nonzero elements."""

    size: int
    """The length d of the dense vector."""
    indices: Tensor
    """(k,) int64, increasing."""
    values: Tensor
    """(k,)"""

    def dense(self) -> Tensor:
        """Return a new dense vector (d,)."""
        vector = self.values.new_zeros(self.size).index_copy_(0, self.indices, self.values)
        return vector.data  # With a new version counter, by which the simulator sees changes.


def alignment_of(tensor: Tensor) -> int:
    return ALIGNMENT if tensor.is_cpu else DEVICE_ALIGNMENT


def aligned_rows(like: Tensor, rows: int) -> Tensor:
    """Return an uninitialized matrix (rows, d) whose rows are aligned as separate vectors are."""
    padding = -len(like) % (alignment_of(like) // like.itemsize)
    return like.new_empty(rows, len(like) + padding)[:, : len(like)]


def equally_aligned(vector: Tensor) -> Tensor:
    """Return an uninitialized vector with the alignment of `vector`, so that both round alike."""
    offset = vector.data_ptr() % ALIGNMENT // vector.itemsize
    return vector.new_empty(offset + len(vector))[offset:]


def with_own_storage(view: Tensor) -> Tensor:
    """Return a contiguous view as a tensor that begins its own storage, as a parameter does.

    `as_strided` and `view_as_complex` depend on that. The result shares the view's memory, except
    on devices that cannot do so, and where a kernel would read it at a misaligned address.
    """
    is_misaligned = view.storage_offset() % _elements_read_together(view) != 0
    if is_misaligned or not (view.is_cpu or view.is_cuda):
        return view.clone()
    start = view.storage_offset() * view.itemsize
    memory: Any = view.untyped_storage()[start : start + view.nbytes]
    return view.new_empty(0).set_(memory, 0, view.shape, view.stride())


def _elements_read_together(view: Tensor) -> int:
    """Return how many elements a kernel may load at once, without checking their alignment."""
    if view.is_cpu:  # Only a complex number of 16 bytes must be aligned.
        return 2 if view.dtype is torch.float64 else 1
    if view.ndim == 1 and len(view) % 12 == 0:
        return 4  # It may be the `in_proj_bias` of attention, whose fused inference does that.
    return 2 if view.shape[-1:] == (2,) else 1


def free_parameters(module: nn.Module) -> None:
    """Replace the values of the trained parameters by zeros that take no memory."""
    for _, parameter in trained_parameters(module):
        parameter.data = parameter.new_zeros(()).expand_as(parameter)


def trained_parameters(module: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Return the named parameters that require gradients. Frozen ones are treated like buffers."""
    return [(name, p) for name, p in module.named_parameters() if p.requires_grad]


@dataclass(frozen=True)
class Layout:
    """The position of each trainable parameter in a flat vector of shape (d,)."""

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, module: nn.Module) -> Layout:
        named = trained_parameters(module)
        return cls(tuple(n for n, _ in named), tuple(tuple(p.shape) for _, p in named))

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        return tuple(torch.Size(shape).numel() for shape in self.shapes)

    @cached_property
    def size(self) -> int:
        """The total number of elements, d."""
        return sum(self.sizes)

    @cached_property
    def spans(self) -> tuple[slice, ...]:
        """The slice of each parameter."""
        return _slices_between(accumulate(self.sizes, initial=0))

    def views(self, vector: Tensor) -> list[Tensor]:
        """Return each parameter's view of a vector (d,), in the order of `names`."""
        return [vector[s].view(shape) for s, shape in zip(self.spans, self.shapes, strict=True)]

    def flatten(self, tensors: Sequence[Tensor], out: Tensor | None = None) -> Tensor:
        """Concatenate one dense or sparse tensor per parameter into `out` or a new vector (d,)."""
        return concatenate(tensors, self.size, out)

    def flatten_sparse(self, tensors: Sequence[Tensor]) -> SparseVector:
        """Like `flatten`, but sparse COO tensors stay sparse. Dense ones list every element."""
        indices: list[Tensor] = []
        values: list[Tensor] = []
        for span, tensor in zip(self.spans, tensors, strict=True):
            local_indices, stored = _coordinates(tensor)
            indices.append(local_indices + span.start)
            values.append(stored)
        return SparseVector(size=self.size, indices=torch.cat(indices), values=torch.cat(values))

    def split(self, parts: int) -> tuple[Layout, ...]:
        """Split into consecutive layouts of nearly equal size, cutting only between tensors.

        Raises:
            ValueError: if there are fewer tensors than parts.
        """
        if not 1 <= parts <= len(self.names):
            raise ValueError(
                f"cannot split {len(self.names)} parameter tensors into {parts} parts; "
                f"use 1 to {len(self.names)}"
            )
        ends = list(accumulate(self.sizes))
        cuts = [0]
        for part in range(1, parts):
            goal = self.size * part / parts
            # Leave at least one tensor for this part and for each of those to come.
            candidates = range(cuts[-1] + 1, len(self.names) - (parts - part) + 1)
            cuts.append(min(candidates, key=lambda cut, goal=goal: abs(ends[cut - 1] - goal)))
        groups = _slices_between([*cuts, len(self.names)])
        return tuple(Layout(self.names[group], self.shapes[group]) for group in groups)

    def even_spans(self, parts: int) -> tuple[slice, ...]:
        """Return slices of nearly equal size, cutting tensors at multiples of `CUT_MULTIPLE`.

        An elementwise optimizer gives bitwise identical results on these slices and on the whole.
        """
        cuts = [0]
        for part in range(1, parts):
            goal = self.size * part // parts
            tensor_start = next(span.start for span in self.spans if goal < span.stop)
            cuts.append(goal - (goal - tensor_start) % CUT_MULTIPLE)
        return _slices_between([*cuts, self.size])

    def split_spans(self, parts: int) -> tuple[slice, ...]:
        """Return the slice of the vector that each layout of `split(parts)` occupies."""
        sizes = (layout.size for layout in self.split(parts))
        return _slices_between(accumulate(sizes, initial=0))


def _slices_between(cuts: Iterable[int]) -> tuple[slice, ...]:
    return tuple(slice(start, stop) for start, stop in pairwise(cuts))


def _coordinates(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the increasing flat indices of a tensor's stored values, and those values."""
    if not tensor.is_sparse:
        return torch.arange(tensor.numel(), device=tensor.device), tensor.reshape(-1)
    tensor = tensor.coalesce()
    indices = tensor.indices()  # (sparse dimensions, k)
    shape = tensor.shape
    flat = indices.new_zeros(indices.shape[1])
    for extent, index in zip(shape, indices, strict=False):
        flat = flat * extent + index
    # Each of the k entries is a dense block of `width` values, such as one row of an embedding.
    width = torch.Size(shape[tensor.sparse_dim() :]).numel()
    flat = flat[:, None] * width + torch.arange(width, device=indices.device)
    return flat.reshape(-1), tensor.values().reshape(-1)


@dataclass(kw_only=True, eq=False)
class PiecewiseVector:
    """A vector (d,) stored as one dense tensor per parameter, and concatenated only on demand.

    Concatenating costs a pass over memory, and is rarely needed unless the vector is sent.
    """

    layout: Layout
    tensors: Sequence[Tensor]
    new: Callable[[], Tensor]
    """Allocates the vector (d,) that `dense` fills."""

    @property
    def shape(self) -> tuple[int]:
        """(d,)"""
        return (self.layout.size,)

    @property
    def nbytes(self) -> int:
        return self.layout.size * self.tensors[0].itemsize

    def dense(self) -> Tensor:
        """Return the tensors concatenated into a new vector (d,)."""
        return self.layout.flatten(self.tensors, out=self.new())

    def keep(self) -> None:
        """Copy the tensors, because their owner will reuse the memory."""
        self.tensors = self.layout.views(self.dense())

    @property
    def is_directly_usable(self) -> bool:
        """Whether an optimizer can use the tensors directly: dense, contiguous and of one dtype."""
        dtype = self.tensors[0].dtype
        return all(not t.is_sparse and t.is_contiguous() and t.dtype == dtype for t in self.tensors)

    def parts(self, start: int, stop: int) -> list[Tensor]:
        """Return a flat view of each tensor's overlap with elements `start:stop` of the vector."""
        spans = self.layout.spans
        return [
            tensor.reshape(-1)[max(start - span.start, 0) : stop - span.start]
            for tensor, span in zip(self.tensors, spans, strict=True)
            if span.start < stop and start < span.stop
        ]


Dense = Tensor | PiecewiseVector
Values = Dense | SparseVector
"""The forms that a model's gradient (d,) can take."""


def as_flat_tensor(values: Dense) -> Tensor:
    """Return `values` as one tensor (d,), without copying if it already is one."""
    return values if isinstance(values, Tensor) else values.dense()
