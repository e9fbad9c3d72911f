"""Gradient clipping."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from .parameters import Dense, SparseVector, Values, as_flat_tensor


def clip_dense_gradient(gradient: Dense, max_norm: float) -> Tensor:
    """Return a copy with an L2 norm of at most `max_norm`, by the rule of `clip_grad_norm_`."""
    vector = as_flat_tensor(gradient)
    dtype = torch.promote_types(vector.dtype, torch.float32)  # A 16-bit norm could overflow.
    norm = torch.linalg.vector_norm(vector, dtype=dtype)
    return vector * (max_norm / (norm + 1e-6)).clamp(max=1.0)


def clip_gradient(gradient: Values, max_norm: float | None) -> Values:
    """Like `clip_dense_gradient`, but sparse gradients stay sparse, and None disables clipping."""
    if max_norm is None:
        return gradient
    if isinstance(gradient, SparseVector):
        return replace(gradient, values=clip_dense_gradient(gradient.values, max_norm))
    return clip_dense_gradient(gradient, max_norm)
