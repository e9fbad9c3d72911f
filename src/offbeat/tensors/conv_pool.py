"""Conv2d, ReLU and 2x2 max pooling as one CPU operation (`_conv_pool.c`).

At most a quarter of the convolution's outputs survive pooling, so the backward pass skips the rest.
Results equal PyTorch's up to rounding. Whatever the kernels do not support is left to PyTorch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ..util.patches import replace
from ..util.torch_private import are_unintercepted, has_global_module_hooks, has_module_hooks

try:
    from . import _conv_pool
except ImportError:  # Installed without a C compiler.
    _conv_pool = None

LANES = _conv_pool.LANES if _conv_pool else 0
"""The number of floats in the widest SIMD register, or 0 if the kernels are not installed."""
MAX_THREADS = 2
"""The kernels use one thread, so runs with more threads than this leave the work to PyTorch."""
MAX_ELEMENTS = 1 << 24
"""The limit on one image and on the weights. The kernels use 32-bit offsets."""
MAX_WEIGHTS_PER_WINDOW = 1 << 12
"""The limit on weights per pooling window in a batch. Above it, rearranging weights dominates."""


def conv_relu_pool(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    padding: int | tuple[int, int] = 0,
    groups: int = 1,
) -> Tensor:
    """Return `F.max_pool2d(F.relu(F.conv2d(x, weight, bias, 1, padding, 1, groups)), 2)`.

    Contiguous float32 CPU tensors use a faster, single-threaded kernel, and others those functions.

    Args:
        x: images (b, channels, height, width).
        weight: filters (filters, channels / groups, kernel height, kernel width).
        bias: (filters,).
        padding: zeros added on each side, or (vertically, horizontally).
        groups: as for `F.conv2d`.
    """
    pads = (padding, padding) if isinstance(padding, int) else padding
    y = try_fused(x, weight, bias, pads, groups)
    return _unfused(x, weight, bias, pads, groups) if y is None else y


def fuse_sequentials[ModuleT: nn.Module](model: ModuleT) -> ModuleT:
    """Make every `nn.Sequential` in `model` use `conv_relu_pool` where it can, and return `model`.

    Layers with hooks run separately, as before.
    """
    for module in model.modules():
        if not isinstance(module, nn.Sequential):
            continue
        is_plain = type(module).forward is nn.Sequential.forward and "forward" not in vars(module)
        if is_plain and any(map(has_kernel, fusable_convolutions(module))):
            replace(module, "forward", partial(_forward, module), "Call the fused kernel")
    return model


def fusable_convolutions(sequential: Any) -> list[nn.Conv2d]:
    """Return the convolutions of an `nn.Sequential` that ReLU and pooling follow."""
    layers: list[Any] = list(sequential)
    return [layers[i] for i in range(len(layers)) if fusable_padding(layers[i : i + 3])]


def has_kernel(conv: nn.Conv2d) -> bool:
    """Return whether a kernel is installed for the device and dtype of a convolution."""
    return bool(LANES) and conv.weight.is_cpu and conv.weight.dtype is torch.float32


def is_fused(module: nn.Module) -> bool:
    """Return whether `fuse_sequentials` has changed this module, not counting its children."""
    return getattr(vars(module).get("forward"), "func", None) is _forward


def is_customized(module: nn.Module) -> bool:
    """Return whether a module has hooks or a replaced `forward`, other than a fused one."""
    return ("forward" in vars(module) and not is_fused(module)) or has_module_hooks(module)


def fusable_padding(layers: Sequence[nn.Module]) -> tuple[int, int] | None:
    """Return the convolution's padding if these three layers can be fused, and otherwise None."""
    if len(layers) != 3 or type(conv := layers[0]) is not nn.Conv2d:
        return None
    relu, pool = layers[1:]
    if type(relu) is not nn.ReLU:  # ReLU and max pooling commute, so accept either order.
        relu, pool = pool, relu
    if type(relu) is not nn.ReLU or type(pool) is not nn.MaxPool2d:
        return None
    window = pool.kernel_size, pool.stride, pool.padding, pool.dilation
    if not is_2x2_pooling(*window, pool.ceil_mode, pool.return_indices):
        return None
    return None if any(map(is_customized, layers)) else supported_padding(conv)


def is_2x2_pooling(
    kernel_size: object,
    stride: object = None,
    padding: object = 0,
    dilation: object = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> bool:
    """Return whether these arguments of `F.max_pool2d` select the pooling that the kernel does."""
    window = (kernel_size, 2), (stride or kernel_size, 2), (padding, 0), (dilation, 1)
    # Do not compare a single size with a pair, which gives an array for a NumPy integer.
    is_2x2 = all(
        list(value) == [n, n] if isinstance(value, tuple | list) else value == n
        for value, n in window
    )
    return is_2x2 and not (ceil_mode or return_indices)


def supported_padding(conv: nn.Conv2d) -> tuple[int, int] | None:
    """Return a convolution's padding if the kernel supports its settings, and otherwise None."""
    settings = conv.stride, conv.dilation, conv.groups, conv.padding_mode
    if settings != ((1, 1), (1, 1), 1, "zeros"):
        return None
    if conv.padding == "same":
        height, width = conv.kernel_size
        return (height // 2, width // 2) if height % 2 and width % 2 else None
    return (0, 0) if isinstance(conv.padding, str) else (conv.padding[0], conv.padding[1])


def _forward(sequential: nn.Sequential, input: Any) -> Any:
    """Run the layers in order like `nn.Sequential`, but fuse each matching group of three."""
    layers: list[Any] = list(sequential)
    i, may_fuse = 0, not has_global_module_hooks()
    while i < len(layers):
        layer, y = layers[i], None
        is_candidate = may_fuse and type(layer) is nn.Conv2d
        if is_candidate and (padding := fusable_padding(layers[i : i + 3])):
            y = try_fused(input, layer.weight, layer.bias, padding)
        input = layer(input) if y is None else y
        i += 1 if y is None else 3
    return input


def _unfused(
    x: Tensor, weight: Tensor, bias: Tensor | None, padding: tuple[int, int], groups: int = 1
) -> Tensor:
    return F.max_pool2d(F.relu(F.conv2d(x, weight, bias, 1, padding, 1, groups)), 2)


def are_plain(*tensors: Tensor) -> bool:
    """Return whether these are float32 values in CPU memory, and nothing intercepts operators."""
    return (
        are_unintercepted(*tensors)
        and not torch.is_autocast_enabled("cpu")
        and all(
            type(t) in (Tensor, nn.Parameter)
            and t.dtype is torch.float32
            and t.is_cpu
            and not (t.is_nested or t.is_neg())
            for t in tensors
        )
    )


def try_fused(
    x: Tensor, weight: Tensor, bias: Tensor | None, padding: tuple[int, int], groups: int = 1
) -> Tensor | None:
    """Return the kernel's result, or None if PyTorch must handle these arguments."""
    tensors = (x, weight) if bias is None else (x, weight, bias)
    if not (LANES and are_plain(*tensors) and x.ndim == weight.ndim == 4):
        return None
    batch, channels, height, width = x.shape
    filters, _, kernel_h, kernel_w = weight.shape
    padded_h, padded_w = height + 2 * padding[0], width + 2 * padding[1]
    pooled_h, pooled_w = (padded_h - kernel_h + 1) // 2, (padded_w - kernel_w + 1) // 2
    y_shape = (batch, filters, pooled_h, pooled_w)
    if not (
        all(t.is_contiguous() and t.numel() for t in tensors)
        and weight.shape[1] * groups == channels
        and filters % groups == 0
        and (bias is None or bias.shape == (filters,))
        and min(padding) >= 0
        and min(y_shape) > 0
        and weight.numel() <= MAX_WEIGHTS_PER_WINDOW * groups * batch * pooled_h * pooled_w
        and max(padded_h * padded_w * max(channels, filters), weight.numel()) <= MAX_ELEMENTS
    ):
        return None
    dimensions = (batch, channels, height, width, filters, kernel_h, kernel_w, *padding, groups)
    try:
        if torch.is_grad_enabled() and any(t.requires_grad for t in tensors):
            return _ConvPool.apply(x, weight, bias, dimensions, y_shape)
        return _compute(x, weight, bias, dimensions, y_shape, None)
    except FloatingPointError:  # Huge or not finite: PyTorch decides how these propagate.
        return None


def _compute(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    dimensions: tuple[int, ...],
    y_shape: tuple[int, ...],
    positions: Tensor | None,
) -> Tensor:
    """Call the forward kernel. Raise FloatingPointError if an input is huge or not finite.

    `dimensions` is the `shape` argument that `_conv_pool.pyi` describes.
    `positions`, if given, receives the position of each window's maximum for the backward pass.
    """
    assert _conv_pool is not None
    y = x.new_empty(y_shape)
    if not _conv_pool.forward(LANES, dimensions, *_addresses(x, weight, bias, y, positions)):
        raise FloatingPointError
    return y


def _addresses(*tensors: Tensor | None) -> list[int]:
    return [0 if tensor is None else tensor.data_ptr() for tensor in tensors]


class _ConvPool(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        dimensions: tuple[int, ...],
        y_shape: tuple[int, ...],
    ) -> Tensor:
        positions = x.new_empty(y_shape, dtype=torch.uint8)
        y = _compute(x, weight, bias, dimensions, y_shape, positions)
        ctx.save_for_backward(x, weight, bias, positions)
        ctx.dimensions = dimensions
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        assert _conv_pool is not None
        x, weight, bias, positions = ctx.saved_tensors
        needed, creates_graph = ctx.needs_input_grad, torch.is_grad_enabled()
        if not creates_graph and are_plain(gradients[0], x, weight):
            # Hooks on saved tensors may have changed their strides.
            dy, x, weight, positions = (
                t.contiguous() for t in (gradients[0], x, weight, positions)
            )
            dx = torch.empty_like(x) if needed[0] else None
            dw, db = torch.empty_like(weight), weight.new_empty(weight.shape[0])
            addresses = _addresses(x, weight, db, dy, positions, dx, dw)
            if _conv_pool.backward(LANES, ctx.dimensions, *addresses):
                return dx, dw, db if needed[2] else None, None, None
        # For second derivatives or unsupported values, recompute with PyTorch and use its autograd.
        with torch.enable_grad(), torch.autocast("cpu", enabled=False):
            # Differentiate by views, or a weight that also produced `x` would be counted twice.
            inputs: list[Any] = [t if t is None else t.view_as(t) for t in (x, weight, bias)]
            padding, groups = ctx.dimensions[-3:-1], ctx.dimensions[-1]
            y = _unfused(inputs[0], inputs[1], inputs[2], padding, groups)
        wanted = [t for t, is_needed in zip(inputs, needed, strict=False) if is_needed]
        computed = iter(torch.autograd.grad(y, wanted, gradients, create_graph=creates_graph))
        return tuple(next(computed) if is_needed else None for is_needed in needed)
