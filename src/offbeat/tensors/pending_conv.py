"""The result of a convolution that has not run yet, because ReLU and pooling may follow.

A `Pending` tensor has its shape and its place in the autograd graph, but no values. ReLU or 2x2 max
pooling gives another one, and the other of the two then runs the fused kernel. Any other use
*reads* the tensor, which computes its values. From then on, it behaves like any tensor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.grad import conv2d_input, conv2d_weight

from ..util.torch_private import MAKE_SUBCLASS, tree_leaves, without_subclass_overrides
from .conv_pool import is_2x2_pooling, try_fused

Step = Callable[[Tensor], Tensor]
_POOL: Step = partial(F.max_pool2d, kernel_size=2)
_IN_PLACE_RELUS = (torch.relu_, Tensor.relu_)
_RELUS = (F.relu, torch.relu, Tensor.relu, *_IN_PLACE_RELUS)
_SHAPE: Any = Tensor.shape
_NEED_NO_VALUES = (Tensor.size, Tensor.dim, _SHAPE.__get__)


@dataclass
class Usage:
    """What a model has done with the results of a convolution, in one call or in all."""

    was_fused: bool = False
    was_read: bool = False


@dataclass
class Call:
    """One call of a convolution. It holds no tensors, because the graph keeps it alive.

    Args:
        is_eager: whether to compute all values at once, and only observe how they are used.
        usage: that of all calls of the layer.
        is_read: whether a result of this call was read.
    """

    padding: tuple[int, int]
    is_eager: bool
    usage: Usage
    is_read: bool = False

    def compute(self, operands: Sequence[Any], steps: Sequence[Step]) -> Tensor:
        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            result = F.conv2d(*operands, padding=self.padding)
            for step in steps:
                result = step(result)
        return result


class Pending(Tensor):
    """The result of `steps` after a convolution of `operands`, which are input, weight and bias."""

    call: Call
    operands: Sequence[Any]
    steps: tuple[Step, ...]
    is_pending = True

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        with without_subclass_overrides():
            if func in _NEED_NO_VALUES:
                return func(*args, **kwargs)
            if args and isinstance(source := args[0], Pending):
                step = _step_of(func, args[1:], kwargs)
                is_in_place = func in _IN_PLACE_RELUS or bool(kwargs.get("inplace"))
                if step and (result := _take_step(source, step, is_in_place)) is not None:
                    return result
            for value in tree_leaves((args, kwargs)):
                if isinstance(value, Pending) and value.is_pending:
                    value.call.is_read = value.call.usage.was_read = True
                    _settle(value, value.call.compute(value.operands, value.steps))
            if func in (Tensor.__reduce_ex__, Tensor.__deepcopy__):  # Copies are plain tensors.
                args = (args[0].as_subclass(Tensor), *args[1:])
            return func(*args, **kwargs)


def pending_convolution(call: Call, operands: Sequence[Any]) -> Tensor:
    """Return the `Pending` result of a convolution. The operands must not change afterwards."""
    with without_subclass_overrides():
        return _Convolution.apply(call, *operands)


def _new_pending(
    call: Call, operands: Sequence[Any], steps: tuple[Step, ...], shape: Sequence[int]
) -> Pending:
    if call.is_eager:
        values = call.compute(operands, steps)
    else:  # TorchScript could read it without `__torch_function__`. NaN would make that obvious.
        values = operands[0].new_full((), math.nan).expand(shape)
    pending: Pending = MAKE_SUBCLASS.of(Tensor)(Pending, values)
    pending.call, pending.operands, pending.steps = call, operands, steps
    return pending


def _settle(pending: Pending, values: Tensor) -> None:
    pending.data, pending.operands, pending.is_pending = values, (), False


def _step_of(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Step | None:
    """Return the step that a function is, given its arguments other than the tensor."""
    if func in _RELUS:
        return torch.relu
    is_pooling = func in (F.max_pool2d, torch.max_pool2d) and is_2x2_pooling(*args, **kwargs)
    return _POOL if is_pooling else None


def _take_step(source: Pending, step: Step, is_in_place: bool) -> Tensor | None:
    """Return the result of a step, or None if it has to be computed as usual."""
    call = source.call
    if not source.is_pending or call.is_read or step in source.steps:
        return None
    if not source.steps:
        return _Step.apply(source, step, is_in_place, None)
    inputs, weight, bias = source.operands
    if (fused := try_fused(inputs, weight, bias, call.padding)) is None:
        return None
    call.usage.was_fused = True
    return _Step.apply(source, step, is_in_place, fused)


class _Convolution(torch.autograd.Function):
    """The convolution's node in the graph. It gets a gradient only if a result was read."""

    @staticmethod
    def forward(
        ctx: Any, call: Call, inputs: Tensor, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(inputs, weight)
        ctx.padding = call.padding
        sides = zip(inputs.shape[2:], call.padding, weight.shape[2:], strict=True)
        height, width = (side + 2 * padding - kernel + 1 for side, padding, kernel in sides)
        shape = len(inputs), len(weight), height, width
        return _new_pending(call, (inputs, weight, bias), (), shape)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, ...]:
        if (gradient := gradients[0]) is None:
            return None, None, None, None
        (inputs, weight), needed, padding = ctx.saved_tensors, ctx.needs_input_grad, ctx.padding
        return (
            None,
            conv2d_input(inputs.shape, weight, gradient, padding=padding) if needed[1] else None,
            conv2d_weight(inputs, weight.shape, gradient, padding=padding) if needed[2] else None,
            gradient.sum(dim=(0, 2, 3)) if needed[3] else None,
        )


class _Step(torch.autograd.Function):
    """ReLU or pooling of a pending tensor. The second of the two has the kernel's result, `fused`.

    The gradient goes to `fused`, unless an earlier result was read. It then goes through that
    result, whose hooks and own gradient need it.
    """

    @staticmethod
    def forward(
        ctx: Any, source: Pending, step: Step, is_in_place: bool, fused: Tensor | None
    ) -> Tensor:
        call, operands, steps = source.call, source.operands, (*source.steps, step)
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(*operands)
        ctx.call, ctx.steps = call, steps
        if is_in_place:
            ctx.mark_dirty(source)
            source.steps = steps
            if fused is not None:
                _settle(source, fused.detach())
            elif call.is_eager:
                source.relu_()
            return source
        if fused is not None:
            return fused.detach()
        batch, channels, height, width = source.shape
        divisor = 2 if step is _POOL else 1
        shape = batch, channels, height // divisor, width // divisor
        return _new_pending(call, operands, steps, shape)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, ...]:
        if (gradient := gradients[0]) is None or not ctx.call.is_read:
            return None, None, None, gradient
        *earlier, step = ctx.steps
        source = ctx.call.compute(ctx.saved_tensors, earlier).requires_grad_()
        creates_graph = torch.is_grad_enabled()
        with torch.enable_grad():
            result = torch.autograd.grad(step(source), source, gradient, create_graph=creates_graph)
        return result[0], None, None, None
