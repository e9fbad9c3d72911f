"""Make a model fuse its convolutions with the ReLU and pooling that follow them.

An `nn.Sequential` shows these three layers in advance. Any other convolution is *deferred*: it
returns a `Pending` tensor, so that the model's own `forward` runs unchanged on every call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ..util.patches import replace
from ..util.torch_private import has_global_module_hooks, has_module_hooks, tree_leaves
from .conv_pool import (
    are_plain,
    fusable_convolutions,
    fuse_sequentials,
    has_kernel,
    is_customized,
    is_fused,
    supported_padding,
)
from .pending_conv import Call, Usage, pending_convolution


def fuse_conv[ModuleT: nn.Module](model: ModuleT) -> ModuleT:
    """Make `model` use `conv_relu_pool` where it can, and return `model`.

    This applies to a Conv2d followed by ReLU and 2x2 max pooling, in either order, as layers or as
    functions. The model keeps its layers, parameters and state_dict. A convolution runs separately
    if it has hooks, or once the model has used one of the two intermediate results.

    A fused model can be traced or compiled, but a fused `nn.Sequential` cannot be scripted.

    Fusion needs offbeat's optional C extension, float32 on the CPU and at most two threads. The
    convolution must have stride 1, dilation 1, one group and `padding_mode="zeros"`, with any
    amount of padding. PyTorch's operators run instead under autocast, `torch.func` and
    `torch.compile`, and for second derivatives, channels-last tensors and non-finite values.

    Your `forward` still runs on every call. In it, the convolution returns a placeholder, which
    computes its values if anything else uses it, such as a skip connection. TorchScript and C++
    extensions would read the placeholder as NaN, so do not pass it to them.
    """
    for name in deferrable(fuse_sequentials(model)):
        _defer(model.get_submodule(name), Usage(), adapts=True)
    return model


def unfused_convolutions(model: nn.Module) -> dict[str, nn.Conv2d]:
    """Return the convolutions that are neither fused in a Sequential nor deferred, by name."""
    fused = {conv for m in model.modules() if is_fused(m) for conv in fusable_convolutions(m)}
    return {
        name: conv
        for name, conv in model.named_modules()
        if isinstance(conv, nn.Conv2d) and conv not in fused and not _is_deferred(conv)
    }


def deferrable(model: nn.Module) -> list[str]:
    """Return the names of the convolutions that could be fused, but are not in a Sequential."""
    return [
        name
        for name, conv in unfused_convolutions(model).items()
        if type(conv) is nn.Conv2d
        and supported_padding(conv)
        and has_kernel(conv)
        and not is_customized(conv)
    ]


def defer(model: nn.Module, names: Iterable[str]) -> dict[str, Usage]:
    """Defer these convolutions on every call, so that no call affects the rounding of another."""
    usages = {name: Usage() for name in names}
    for name, usage in usages.items():
        _defer(model.get_submodule(name), usage, adapts=False)
    return usages


def stop_deferring(model: nn.Module) -> None:
    """Undo the deferral of all convolutions."""
    for module in model.modules():
        if _is_deferred(module):
            _restore(module)


def worth_deferring(model: nn.Module, run: Callable[[nn.Module], Any]) -> list[str]:
    """Return the convolutions that are fused, and not also read, when `run` calls the model."""
    usages = defer(model, deferrable(model))
    outputs = [leaf for leaf in tree_leaves(run(model)) if isinstance(leaf, Tensor)]
    if any(output.isnan().any() for output in outputs):  # TorchScript may have read a pending one.
        return []
    return [name for name, usage in usages.items() if usage.was_fused and not usage.was_read]


def _defer(conv: nn.Module, usage: Usage, *, adapts: bool) -> None:
    assert isinstance(conv, nn.Conv2d)
    replace(conv, "forward", partial(_forward, conv, usage, adapts), "Defer the convolution")
    replace(conv, "__prepare_scriptable__", partial(_restore, conv), "Undo that for TorchScript")


def _is_deferred(module: nn.Module) -> bool:
    return getattr(vars(module).get("forward"), "func", None) is _forward


def _restore(conv: nn.Module) -> nn.Module:
    del conv.forward, conv.__prepare_scriptable__
    return conv


def _forward(conv: nn.Conv2d, usage: Usage, adapts: bool, input: Tensor) -> Tensor:
    if torch.compiler.is_compiling() or (adapts and usage.was_read) or _is_observed(conv):
        return type(conv).forward(conv, input)
    padding = supported_padding(conv)
    if padding is None or not _fits(conv, input, padding):
        return type(conv).forward(conv, input)
    # Copy the operands, because the model or an optimizer may change them before they are used.
    operands = [t if t is None else t.clone() for t in (input, conv.weight, conv.bias)]
    if not are_plain(*(t for t in operands if t is not None)):
        return type(conv).forward(conv, input)
    is_eager = adapts and not usage.was_fused
    return pending_convolution(Call(padding, is_eager, usage), operands)


def _fits(conv: nn.Conv2d, input: Any, padding: tuple[int, int]) -> bool:
    """Return whether `input` is a batch of images for this layer that can also be pooled."""
    if not isinstance(input, Tensor) or input.dim() != 4 or input.shape[1] != conv.in_channels:
        return False
    sides = zip(input.shape[2:], padding, conv.kernel_size, strict=True)
    return all(side + 2 * pad > kernel for side, pad, kernel in sides)


def _is_observed(conv: nn.Conv2d) -> bool:
    """Return whether hooks, a parametrization or a mode of autograd need the usual operations."""
    if type(conv) is not nn.Conv2d or has_module_hooks(conv) or has_global_module_hooks():
        return True
    try:  # This fails under hooks for saved tensors, as activation checkpointing has them.
        with torch.autograd.graph.disable_saved_tensors_hooks(""):
            return False
    except RuntimeError:
        return True
