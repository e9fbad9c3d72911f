"""Find out what a gradient does to lasting tensors, and whether it reads any tensor's values."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor

from ...util.torch_private import OPERATOR_SCHEMA, DispatchMode, tree_leaves
from .reach import Reach, address
from .trace import Trace

_NAMESPACES = ("aten", "prims", "prim", "profiler", "torchvision")
"""The kernels of other operators may be the user's code."""


class Operators(DispatchMode):
    """Tells a trace what the operators do. A write counts even if it leaves the same values."""

    def __init__(self, trace: Trace, reach: Reach | None) -> None:
        super().__init__()
        self._trace = trace
        self._reach = reach

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Otherwise the first operator imports Dynamo, which takes seconds.

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        trace, was_paused = self._trace, self._trace.is_paused
        trace.is_paused = True
        try:
            names = (each.name for each in OPERATOR_SCHEMA.of(func).arguments)
            values = dict(zip(names, args, strict=False)) | (kwargs or {})
            caller = sys._getframe(1)
            is_read = torch.Tag.data_dependent_output in func.tags
            if _has_dynamic_shape(func, values) or (
                is_read and not trace.is_inside_pytorch(caller)
            ):
                trace.note_read(caller)
            if func.namespace not in _NAMESPACES or values.get("generator") is not None:
                trace.obstacle = f"`{func.name()}` has its own kernel or generator"
            if self._reach is not None:
                self._check_lasting(self._reach, func, values)
            return func(*args, **(kwargs or {}))
        finally:
            trace.is_paused = was_paused

    def _check_lasting(self, reach: Reach, operator: Any, values: dict[str, Any]) -> None:
        trace = self._trace
        for argument in OPERATOR_SCHEMA.of(operator).arguments:
            is_written = argument.alias_info is not None and argument.alias_info.is_write
            is_written |= argument.name == "running_mean" and bool(values.get("training"))
            for tensor in tree_leaves(values.get(argument.name)):
                memory = address(tensor) if isinstance(tensor, Tensor) else 0
                if memory in reach.statistics:
                    if not _only_updates_statistics(operator, values, tensor):
                        trace.obstacle = f"the code uses {reach.statistics[memory]}"
                elif is_written and memory in reach.memory:
                    trace.obstacle = f"each gradient writes to {reach.memory[memory]}"
        trace.look_for_change()


def _only_updates_statistics(operator: Any, values: dict[str, Any], tensor: Tensor) -> bool:
    """Return whether this is what a batch norm layer does in training, where it has no effect."""
    name = operator.name()
    if tensor.ndim == 0:  # The count of batches.
        return (
            name in ("aten::add_.Tensor", "aten::_local_scalar_dense") and values["self"] is tensor
        )
    return "batch_norm" in name and bool(values.get("training", True))


def _has_dynamic_shape(operator: Any, values: dict[str, Any]) -> bool:
    if operator is torch.ops.aten.index.Tensor:
        return any(getattr(index, "dtype", None) is torch.bool for index in values["indices"])
    # The CTC loss does not return its tensor of dynamic shape.
    return torch.Tag.dynamic_output_shape in operator.tags and "ctc_loss" not in operator.name()
