"""Optimizers that step copies of the parameters instead of views of the flat vector.

A node's optimizer must see the tensors that it would see in a plain training loop. That takes
copies in two cases:

- Methods that average parameters keep a 16-bit model in a float32 vector, because rounding errors
  would otherwise accumulate. The optimizer must still step 16-bit tensors.
- The user's code may assign `p.data`, which would detach a view from the vector, or keep `p.data`
  or `p.grad` for a later step, when their memory would have been reused.

The methods with a float32 vector are the decentralized and local-update ones, and
`AveragedAsyncSGD`. Their outer state, their messages and `run.vector` are float32 too.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .fast_paths import runs_user_code
from .flat_optimizer import OptimizerFactory, ParameterOptimizer
from .parameters import Dense, Layout, equally_aligned

Copy = tuple[Tensor, Tensor]
"""A parameter that has memory of its own, or its data, and its slice of the vector."""


class MixedPrecisionOptimizer(ParameterOptimizer):
    """Copies the vector into the parameters that cannot be its views, and back after each step.

    A parameter with a narrower dtype is such a copy. The vector keeps the rounding residual, so
    its extra precision is not lost. Without copies, this is a `ParameterOptimizer`.

    Args:
        dtypes: the dtype of each parameter. Default: that of the vector.
        isolate: if the optimizer runs the user's code, copy all parameters, and give it new
            gradient tensors at every step.
        is_concurrent: whether other processes write to the vector during a step. The change of each
            copy is then added to the vector.
    """

    def __init__(
        self,
        parameters: Tensor,
        layout: Layout,
        factory: OptimizerFactory,
        dtypes: Sequence[torch.dtype] = (),
        *,
        isolate: bool = False,
        is_concurrent: bool = False,
    ) -> None:
        dtypes = dtypes or [parameters.dtype] * len(layout.names)
        self.is_separate = any(dtype != parameters.dtype for dtype in dtypes)
        copies: list[Copy] = []
        on_copies = partial(_call_on_copies, copies=copies, is_concurrent=is_concurrent)

        def copy_and_build(named: Iterable[tuple[str, nn.Parameter]]) -> Optimizer:
            # Copy first, because a constructor may create state, as Adagrad's does, or keep a view.
            sources = layout.views(equally_aligned(parameters)) if isolate else self._tensors
            for tensor, source, dtype in zip(self._tensors, sources, dtypes, strict=True):
                if isolate or dtype != parameters.dtype:
                    copies.append((tensor, tensor.data))
                    tensor.data = source.data.to(dtype)
            build = partial(factory, named)
            optimizer = on_copies(build, may_assign=True) if isolate else build()
            self.is_isolated = isolate and runs_user_code(optimizer)
            if not self.is_isolated:
                copies[:] = _restore_views(copies)
            return optimizer

        super().__init__(parameters, layout, copy_and_build)
        if copies:
            self._step = partial(on_copies, self._step, may_assign=self.is_isolated)

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        if not self.is_separate:  # All dtypes match, and no subclass has called `separate`.
            super().step(gradient, scale)
            if self.is_isolated:  # The optimizer may have kept this buffer, so never reuse it.
                self._release_gradients()
                self._reset_gradient_buffer(self._gradient_size)
            return
        gradients = (
            self._split_gradient(gradient) if isinstance(gradient, Tensor) else gradient.tensors
        )
        skipped = self._skipped(gradients)
        for index, (stepped, tensor) in enumerate(zip(self._stepped, gradients, strict=True)):
            stepped.parameter.grad = None if index in skipped else self._gradient_of(index, tensor)
        self.scale(scale)
        try:
            self._step()
        finally:
            self._release_gradients()
        self.has_stepped = True

    def _skipped(self, gradients: Sequence[Tensor]) -> Collection[int]:
        """Return the indices of the parameters that this step leaves without a gradient."""
        return ()

    def _gradient_of(self, index: int, tensor: Tensor) -> Tensor:
        """Convert parameter `index`'s part of the gradient to that parameter's dtype."""
        return tensor.to(self._tensors[index].dtype, copy=not self._preserves_gradients)


def _restore_views(copies: list[Copy]) -> list[Copy]:
    """Make the parameters views of the vector again. Return the data of the narrower ones."""
    for parameter, view in copies:
        if parameter.dtype == view.dtype:
            parameter.data = view
    return [(parameter.data, view) for parameter, view in copies if parameter.dtype != view.dtype]


def _call_on_copies(
    function: Callable[[], Any], copies: list[Copy], *, may_assign: bool, is_concurrent: bool
) -> Any:
    """Load the copies from the vector, call `function`, and write them back.

    If `function` may assign `.data`, that is looked up each time, which is slower.
    """
    starts: list[Tensor] = []
    for tensor, view in copies:
        start = (tensor.data if may_assign else tensor).copy_(view)  # Rounds to the copy's dtype.
        if is_concurrent:
            start = start.clone()
        elif start.dtype is not view.dtype:
            view.sub_(start)  # The vector now holds only the rounding residual.
        starts.append(start)
    try:
        return function()
    finally:
        for (tensor, view), start in zip(copies, starts, strict=True):
            end = tensor.data if may_assign else tensor
            if is_concurrent:
                view.add_(end - start)  # Keep what other processes have written meanwhile.
            elif start.dtype is not view.dtype:
                view.add_(end)  # The residual plus the updated parameter.
            else:
                view.copy_(end)


def cast_nested(value: Any, old: torch.dtype, new: torch.dtype) -> Any:
    """Copy nested containers and dataclasses, casting their tensors of dtype `old` to `new`."""
    kind: Any = type(value)
    if isinstance(value, Tensor):
        return value.to(new) if value.dtype == old else value
    if kind is dict:
        return {key: cast_nested(item, old, new) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        items = [cast_nested(item, old, new) for item in value]
        if isinstance(value, deque):
            return deque(items, value.maxlen)
        return getattr(kind, "_make", kind)(items)  # A named tuple is built with `_make`.
    if dataclasses.is_dataclass(kind):
        value = copy.copy(value)
        for field in dataclasses.fields(kind):
            object.__setattr__(value, field.name, cast_nested(getattr(value, field.name), old, new))
    return value
