"""Flat vectors that have more precision than the model's parameters.

Methods that average parameters keep a 16-bit model in a float32 vector, because rounding errors
would otherwise accumulate. The node's optimizer must still step 16-bit tensors, as it would in a
plain training loop. `MixedPrecisionOptimizer` converts between the two at every step.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .flat_optimizer import OptimizerFactory, ParameterOptimizer
from .parameters import Dense, Layout


class MixedPrecisionOptimizer(ParameterOptimizer):
    """Steps each parameter in its own dtype, without losing the vector's extra precision.

    A parameter with a narrower dtype is a separate tensor instead of a view of the vector. Each
    step rounds the vector into that tensor and keeps the rounding residual, steps the tensor, and
    sets the vector to their sum. If all dtypes match the vector's, this is a `ParameterOptimizer`.
    """

    def __init__(
        self,
        parameters: Tensor,
        layout: Layout,
        factory: OptimizerFactory,
        dtypes: Sequence[torch.dtype],
    ) -> None:
        self._narrow: list[tuple[Tensor, Tensor]] = []
        """Each parameter that has a narrower dtype, paired with its slice of the vector."""
        self.is_separate = any(dtype != parameters.dtype for dtype in dtypes)

        def cast_and_build(named: Iterable[tuple[str, nn.Parameter]]) -> Optimizer:
            # Cast before building the optimizer, because Adagrad creates its state in `__init__`.
            for tensor, dtype in zip(self._tensors, dtypes, strict=True):
                if dtype != parameters.dtype:
                    view = tensor.data
                    tensor.data = view.to(dtype)
                    self._narrow.append((tensor.data, view))
            return factory(named)

        super().__init__(parameters, layout, cast_and_build)

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        if not self.is_separate:  # All dtypes match, and no subclass has called `separate`.
            super().step(gradient, scale)
            return
        gradients = (
            self._split_gradient(gradient) if isinstance(gradient, Tensor) else gradient.tensors
        )
        for index, (stepped, tensor) in enumerate(zip(self._stepped, gradients, strict=True)):
            stepped.parameter.grad = self._gradient_of(index, tensor)
        for narrow, view in self._narrow:
            narrow.copy_(view)  # Round to the parameter's dtype.
            view.sub_(narrow)  # The vector now holds only the rounding residual.
        self.scale(scale)
        try:
            self._step()
        finally:
            for narrow, view in self._narrow:
                view.add_(narrow)  # The residual plus the updated parameter.
            self._release_gradients()
        self.has_stepped = True

    def _gradient_of(self, index: int, tensor: Tensor) -> Tensor | None:
        """Convert parameter `index`'s part of the gradient to that parameter's dtype.

        Subclasses may return None to make the optimizer skip the parameter.
        """
        return tensor.to(self._tensors[index].dtype, copy=not self._preserves_gradients)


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
