"""2x2 max pooling without indices, for evaluation. PyTorch's CPU kernel always computes them.

The results are bitwise identical to PyTorch's, and also have its strides.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ..util.torch_private import TransparentMode
from .conv_pool import are_plain, is_2x2_pooling
from .fused_model import unfused_convolutions

MIN_ELEMENTS = 1 << 14
"""PyTorch's kernel is about as fast for smaller inputs."""
SUITED_MODELS = weakref.WeakSet[nn.Module]()
"""The models that `call_model` runs under `PoolWithoutIndices` if gradients are disabled."""
_NEGATIVE_ZERO = -(1 << 31)
"""The bits of -0.0, which are those of the smallest int32."""
_ATTENTION = (nn.MultiheadAttention, nn.TransformerEncoderLayer, nn.TransformerEncoder)
"""These layers take another path under any mode, which changes their outputs."""


def pool_without_indices(model: nn.Module) -> None:
    """Add a model to `SUITED_MODELS`, if it may gain from that and its results stay the same."""
    has_attention = any(isinstance(layer, _ATTENTION) for layer in model.modules())
    is_on_cpu = all(parameter.is_cpu for parameter in model.parameters())
    if is_on_cpu and unfused_convolutions(model) and not has_attention:
        SUITED_MODELS.add(model)


class PoolWithoutIndices(TransparentMode):
    """Computes 2x2 max pooling of large float32 images as elementwise maxima."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        is_pooling = func is F.max_pool2d or func is torch.max_pool2d
        is_2x2 = is_pooling and args and _is_supported(*args, **kwargs)
        pooled = _maxima(args[0]) if is_2x2 else None
        return func(*args, **kwargs) if pooled is None else pooled


def _is_supported(x: Tensor, *args: Any, **kwargs: Any) -> bool:
    if not are_plain(x) or x.requires_grad or x.ndim != 4 or x.numel() < MIN_ELEMENTS:
        return False
    height, width = x.shape[2:]
    # A single channel is also contiguous in the channels-last format, which the result would keep.
    is_channels_first = x.is_contiguous() and x.stride(1) == height * width
    return is_channels_first and min(height, width) > 1 and is_2x2_pooling(*args, **kwargs)


def _maxima(x: Tensor) -> Tensor | None:
    """Return the pooled images, or None if `torch.maximum` might choose another zero or NaN."""
    if x.view(torch.int32).amin().item() == _NEGATIVE_ZERO:
        return None
    height, width = x.shape[2] // 2, x.shape[3] // 2
    rows = torch.maximum(x[:, :, 0 : 2 * height : 2], x[:, :, 1::2])
    pooled = x.new_empty(*x.shape[:2], height, width)
    torch.maximum(rows[..., 0 : 2 * width : 2], rows[..., 1::2], out=pooled)
    return None if pooled.sum().isnan() else pooled
