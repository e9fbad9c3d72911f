"""Make adaptive average pooling reproducible on CUDA, where its backward pass adds with atomics.

torchvision's VGG and AlexNet have such a layer. Pooling is a matrix product along each axis, so
its backward pass is the transposed products.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.library import Library

_OPERATORS = {"_adaptive_avg_pool2d_backward": 2, "_adaptive_avg_pool3d_backward": 3}
"""The number of axes that each pools. The layer for one axis calls the operator for two."""


def use_deterministic_pooling(device: torch.device) -> None:
    """From now on, use the products on CUDA whenever PyTorch is in a deterministic mode."""
    if device.type == "cuda":
        _kernels(device.type)


@cache
def _kernels(device_type: str) -> Library:
    """Register the kernels. They stay registered as long as the returned object exists."""
    library = Library("aten", "IMPL")
    for name in _OPERATORS:
        library.impl(name, partial(_backward, name, device_type), "BackendSelect", with_keyset=True)
    return library


def _backward(name: str, device_type: str, keys: Any, slope: Tensor, inputs: Tensor) -> Tensor:
    if slope.device.type != device_type or not torch.are_deterministic_algorithms_enabled():
        operator = getattr(torch.ops.aten, name).default
        return operator.redispatch(keys.remove(torch.DispatchKey.BackendSelect), slope, inputs)
    gradient = slope.to(torch.promote_types(slope.dtype, torch.float32))
    for axis in range(-_OPERATORS[name], 0):
        weights = _pooling_matrix(slope.shape[axis], inputs.shape[axis], gradient)
        gradient = (gradient.movedim(axis, -1) @ weights).movedim(-1, axis)
    return torch.empty_like(inputs).copy_(gradient)


def _pooling_matrix(outputs: int, inputs: int, like: Tensor) -> Tensor:
    """Return the weight (outputs, inputs) of each input in each output's mean."""
    cells = torch.arange(outputs, device=like.device)[:, None]
    positions = torch.arange(inputs, device=like.device)
    starts = cells * inputs // outputs
    ends = ((cells + 1) * inputs + outputs - 1) // outputs
    is_inside = (positions >= starts) & (positions < ends)
    return is_inside.to(like.dtype) / (ends - starts)
