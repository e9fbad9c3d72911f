"""Read from the autograd graph how a loss reduces the samples of its batch.

A loss is a sum of *terms*, each of the form `factor * values.sum()`. `read_terms` finds them by
following linear operations from the loss towards the model. `classify` compares a term between
ranks: the factor of a sum is the same on all, and that of a mean is inverse to the batch size.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ....util.torch_private import NODE_OUTPUTS

_ADDING = {"Sum", "Stack", "Cat"}
"""The operations that pass each value on exactly once."""
_SPREADING = {
    *("Mean", "Add", "Sub", "Rsub", "Neg", "Expand", "Clone", "ToCopy"),
    *("Alias", "View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze"),
}
"""The operations that weight each value by the ratio of their output's size to their input's."""
_IN_PENALTIES = {
    *(*_ADDING, *_SPREADING, "Mul", "Div", "Pow", "Sqrt", "Abs", "Exp", "Log", "Select"),
    *("Norm", "LinalgVectorNorm", "MseLoss", "torch::autograd::AccumulateGrad"),
}
"""The operations of a penalty on the parameters. A model needs others to process its inputs."""
_MEAN, _SUM = 1, 2
"""The values with which the nodes of torch's loss functions store their `reduction`."""


class Kind(enum.IntEnum):
    """How a term depends on the batch. Where findings differ, the largest counts."""

    MEAN = enum.auto()
    SUM = enum.auto()
    UNKNOWN = enum.auto()
    MASKED = enum.auto()
    """A mean over a number of values that is not proportional to the batch size."""
    NONLINEAR = enum.auto()


class Term(NamedTuple):
    """One term of a loss.

    Args:
        operation: The operation that computes its values, or that reduces them in one step.
        shape: The shape of the values.
        is_averaged: Whether the loss divides them by a multiple of the batch size.
        kind: The kind of a term that cannot be read, and otherwise None.
    """

    operation: str
    shape: tuple[int, ...] = ()
    factor: float = 1.0
    is_averaged: bool = False
    kind: Kind | None = None


class _Value(NamedTuple):
    """A tensor in the graph: one output of an autograd node."""

    node: Any
    number: int

    @property
    def operation(self) -> str:
        return self.node.name().partition("Backward")[0]

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(NODE_OUTPUTS.of(self.node)[self.number].shape)

    @property
    def size(self) -> int:
        return max(math.prod(self.shape), 1)

    def inputs(self) -> dict[int, _Value]:
        """Return the inputs that need gradients, by their position."""
        edges = enumerate(self.node.next_functions)
        return {position: _Value(*edge) for position, edge in edges if edge[0] is not None}

    def is_penalty(self) -> bool:
        pending, seen = list[_Value]([self]), set[_Value]()
        while pending:
            seen.add(value := pending.pop())
            if value.operation not in _IN_PENALTIES:
                return False
            pending.extend(set(value.inputs().values()) - seen)
        return True


def read_terms(losses: Iterable[Tensor], batch_size: int) -> list[Term]:
    """Return the terms of scalar losses, without penalties. This may wait for the device."""
    try:
        return [term for loss in losses for term in _terms_of(loss, batch_size)]
    except RuntimeError, AttributeError:  # A saved tensor, or a private name, is not available.
        return [Term("", kind=Kind.UNKNOWN)]


def _terms_of(loss: Tensor, batch_size: int) -> Iterator[Term]:
    root = _Value(loss.grad_fn, loss.output_nr)
    pending = [] if root.node is None or root.is_penalty() else [(root, 1.0, False)]
    while pending:
        value, factor, is_averaged = pending.pop()
        # The values of a batch with one sample are not a scalar, although there is only one.
        is_scalar = value.size == 1 and len(value.shape) <= loss.dim()
        inputs = {k: each for k, each in value.inputs().items() if not each.is_penalty()}
        reduces = getattr(value.node, "_saved_reduction", None) in (_MEAN, _SUM)
        steps = _linear_steps(value, inputs, is_scalar)
        if steps is None:
            is_custom = isinstance(value.node, BackwardCFunction)  # Such as a compiled graph.
            kind = (Kind.UNKNOWN if is_custom else Kind.NONLINEAR) if is_scalar else None
            yield Term(value.operation, value.shape, factor, is_averaged, kind)
        for source, multiplier, divisor in steps or ():
            new_factor = factor * multiplier / divisor if divisor else math.inf
            has_averaged = is_averaged or divisor % batch_size == 0
            if reduces:
                yield Term(value.operation, source.shape, new_factor, has_averaged)
            elif new_factor:  # Scripts add outputs with the factor 0, so that DDP sees them used.
                pending.append((source, new_factor, has_averaged))


def _linear_steps(
    value: _Value, inputs: dict[int, _Value], is_scalar: bool
) -> list[tuple[_Value, float, float]] | None:
    """Return each input with the numbers that multiply and divide its values on the way here.

    The result is None unless the operation treats all values alike, and is linear or a reduction.
    """
    node, operation = value.node, value.operation
    if operation == "_DDPSink":  # It passes each output through, but lists only the tensors.
        is_aligned = value.number == 0 or len(node.next_functions) == len(NODE_OUTPUTS.of(node))
        sources = [each for position, each in inputs.items() if position == value.number]
        return [(each, 1, 1) for each in sources] if is_aligned else None
    if operation in _ADDING:
        return [(each, 1, 1) for each in inputs.values()]
    if operation in _SPREADING:
        return [(each, 1, each.size / value.size) for each in inputs.values()]
    if not inputs:
        return None
    position, source = next(iter(inputs.items()))
    if (reduction := getattr(node, "_saved_reduction", None)) in (_MEAN, _SUM):
        count = getattr(node, "_saved_total_weight", source.size) if reduction == _MEAN else 1
        return [(source, 1, float(count))]
    if len(inputs) == 1 and (operation == "Mul" or (operation == "Div" and position == 0)):
        operand = node._saved_self if position else node._saved_other
        if is_scalar or not getattr(operand, "ndim", 0):
            number = operand.item() if isinstance(operand, Tensor) else operand
            return [(source, number, 1) if operation == "Mul" else (source, 1, number)]
    return None


def classify(terms: Sequence[Term], sizes: Sequence[int]) -> Kind:
    """Return the kind of a term, given how each rank has read it and each rank's batch size."""
    if kinds := [term.kind for term in terms if term.kind is not None]:
        return max(kinds)
    has_same_factor = _are_close([term.factor for term in terms])
    if len(set(sizes)) == 1:  # This is only a guess, since a divisor may be a constant.
        guess = Kind.MEAN if terms[0].is_averaged else Kind.SUM
        return guess if has_same_factor else Kind.MASKED
    if len({term.shape for term in terms}) == 1:
        return Kind.NONLINEAR  # A function of values that have reduced the batch, such as a ratio.
    if _are_close([term.factor * size for term, size in zip(terms, sizes, strict=True)]):
        return Kind.MEAN
    return Kind.SUM if has_same_factor else Kind.MASKED


def _are_close(values: Sequence[float]) -> bool:
    return all(math.isclose(value, values[0], rel_tol=1e-4) for value in values)
