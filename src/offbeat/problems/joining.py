"""Join the outputs of several forward passes into what one pass over all samples would give."""

from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from offbeat.util.torch_private import tree_map

ORDER_TOLERANCE = 1e-2
"""The relative difference up to which two passes count as giving the same rows."""


class Part(NamedTuple):
    """The nested tensors of one batch, its number of samples, and its weight in a mean."""

    value: Any
    samples: int
    weight: float


def join(parts: Sequence[Part], reference: Part | None) -> Any:
    """Concatenate the tensors of `parts` along their samples, and average the other numbers.

    `reference` begins with the same samples as the first part, but has another number of them. The
    dimension of the samples is the one that changes with that number, which is not the first in
    time-major outputs. Without a reference, each tensor must have one row per sample.

    Raises:
        ValueError: if the batches differ in anything else, such as the length of their padding.
    """
    batches = [*parts] if reference is None else [*parts, reference]
    values = [batch.value for batch in batches]
    return tree_map(partial(_join_leaves, batches, len(parts)), *values, is_leaf=_is_packed)


def copied(value: Any) -> Any:
    """Copy nested tensors, since a model may return the same buffer on every pass."""
    return tree_map(lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else leaf, value)


def are_close(expected: Tensor, found: Tensor, tolerance: float) -> bool:
    """Return whether no entry differs by more than `tolerance` times the largest finite one."""
    if not (expected.is_floating_point() and expected.numel()):
        return torch.equal(expected, found)
    expected = expected.nan_to_num(neginf=0)  # Masked logits
    difference = (expected - found.nan_to_num(neginf=0)).abs().max()
    return bool(difference <= tolerance * expected.abs().max())


def _is_packed(value: object) -> bool:
    return isinstance(value, PackedSequence)


def _join_leaves(batches: Sequence[Part], count: int, *leaves: Any) -> Any:
    """Join one entry of the first `count` batches. A further batch is the reference."""
    parts = leaves[:count]
    weights = [batch.weight for batch in batches[:count]]
    first = parts[0]
    if all(isinstance(leaf, Tensor) and leaf.ndim == first.ndim for leaf in leaves):
        samples = tuple(batch.samples for batch in batches)
        dim = _sample_dimension(leaves, samples, has_reference=len(leaves) > count)
        if dim is not None:
            return torch.cat(parts, dim)
        if all(torch.equal(part, first) for part in parts):
            return first
        if first.is_floating_point():
            return _mean(parts, weights)
    elif all(isinstance(leaf, float) for leaf in leaves):
        return fmean(parts, weights)
    elif all(isinstance(leaf, str | int | None) and leaf == first for leaf in leaves):
        return first
    raise ValueError(f"values of type {type(first).__name__} cannot be joined")


def _sample_dimension(
    tensors: Sequence[Tensor], samples: tuple[int, ...], *, has_reference: bool
) -> int | None:
    """Return the dimension that holds the samples, or None if the tensors have no such one."""
    sizes = list(zip(*(tensor.shape for tensor in tensors), strict=True))
    changing = [dim for dim in range(len(sizes)) if len(set(sizes[dim])) > 1]
    if not sizes or (has_reference and not changing):
        return None
    dim = changing[0] if has_reference else 0
    if set(changing) <= {dim}:
        if sizes[dim] == samples:
            return dim
        # A sample may have several rows, such as its tokens, if they are adjacent.
        if has_reference and dim == 0 and _begin_alike(tensors[0], tensors[-1]):
            return dim
    raise ValueError("the shapes of the batches differ")


def _begin_alike(one: Tensor, other: Tensor) -> bool:
    rows = min(len(one), len(other))
    return are_close(one[:rows], other[:rows], ORDER_TOLERANCE)


def _mean(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    dtype = torch.promote_types(tensors[0].dtype, torch.float32)
    # A batch without weight has only ignored targets, so its loss is NaN.
    terms = [t.to(dtype) * weight for t, weight in zip(tensors, weights, strict=True) if weight]
    return (torch.stack(terms).sum(dim=0) / sum(weights)).to(tensors[0].dtype)
