"""Fuse adjacent parameters and their optimizer state into single tensors.

Adjacent parameters occupy one slice of the flat vector. An elementwise optimizer can update that
slice as a single tensor, with fewer operator calls. See `ParameterOptimizer`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn


@dataclass(eq=False)
class SteppedTensor:
    """A tensor that the optimizer updates: one parameter, or several adjacent ones fused."""

    parameter: nn.Parameter
    span: slice
    """Its slice of the flat vector."""
    spans: dict[nn.Parameter, slice]
    """The slice of each model parameter that it covers, which is partial after `cut`."""

    @property
    def tensors(self) -> list[nn.Parameter]:
        return list(self.spans)

    def cut(self, part: slice, vector: Tensor) -> None:
        """Shrink to the overlap with `part` of the vector. `spans` is empty if there is none."""
        overlaps = {tensor: _overlap(span, part) for tensor, span in self.spans.items()}
        self.spans = {tensor: span for tensor, span in overlaps.items() if span.start < span.stop}
        span = _overlap(self.span, part)
        if self.spans and span != self.span:
            self.parameter, self.span = nn.Parameter(vector[span]), span


def _overlap(one: slice, other: slice) -> slice:
    return slice(max(one.start, other.start), min(one.stop, other.stop))


def fuse_adjacent(unfused: Sequence[SteppedTensor], vector: Tensor) -> list[SteppedTensor]:
    """Return a new list in which each run of adjacent entries is fused into one."""
    fused: list[SteppedTensor] = []
    for stepped in unfused:
        if fused and fused[-1].span.stop == stepped.span.start:
            fused[-1].span = slice(fused[-1].span.start, stepped.span.stop)
            fused[-1].spans = fused[-1].spans | stepped.spans
        else:
            fused.append(replace(stepped))  # A copy, since it is modified.
    for stepped in fused:
        stepped.parameter = nn.Parameter(vector[stepped.span])
    return fused


def fuse_states(
    states: Sequence[dict[str, Any] | None], tensors: Sequence[nn.Parameter]
) -> dict[str, Any] | None:
    """Merge the optimizer states of adjacent tensors into the state of their fused tensor.

    Returns None if the states are incompatible, for example in their step counts.
    """
    first = states[0]
    if len(tensors) == 1 and tensors[0].dim() == 1:
        return first or {}  # A single vector already has the fused tensor's shape.
    if not any(states):
        return {}
    # If all tensors are scalars, elementwise state cannot be told apart from a step count.
    if first is None or not any(tensor.dim() for tensor in tensors):
        return None
    merged: dict[str, Any] = {}
    for name in first:
        values = [None if state is None else state.get(name) for state in states]
        # Concatenate elementwise state. Other state, such as a step count, must be equal in all.
        if all(map(has_shape_of, values, tensors)):
            merged[name] = torch.cat([v.reshape(-1) for v in values if v is not None])
        elif all(_is_same(value, first[name]) for value in values):
            merged[name] = first[name]
        else:
            return None
    return merged if all(state and state.keys() == first.keys() for state in states) else None


def _is_same(one: object, other: object) -> bool:
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return one.dtype == other.dtype and torch.equal(one, other)
    return type(one) is type(other) and one == other


def copy_counter(value: Any) -> Any:
    """Return a copy of a step counter, which the caller may modify in place."""
    return value.clone() if isinstance(value, Tensor) else value


def has_shape_of(value: object, parameter: Tensor) -> bool:
    """Return whether an optimizer state value is a tensor with the parameter's shape."""
    return isinstance(value, Tensor) and value.shape == parameter.shape
