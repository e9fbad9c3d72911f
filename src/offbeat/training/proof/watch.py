"""Notice that a value has changed since the proof read it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import is_
from types import CodeType, MethodType
from typing import Any

import torch
from torch import Tensor, nn

from .known import CONSTANTS, is_function

MAX_COMPARED = 4096
"""The most elements of a tensor whose values are compared, to find writes through `.data` too."""


class Watch:
    """Remembers what some functions return, and compares that with what they return later."""

    def __init__(self) -> None:
        self._reads: list[tuple[Callable[[], Sequence[object]], Sequence[object]]] = []
        self._values: list[object] = []
        self._indices: list[int] = []
        """For each value, the index of its first occurrence, which tells shared layers apart."""
        self._first: dict[int, int] = {}
        self._trained: set[int] = set()

    def record(self, value: object, *, is_trained: bool = False) -> None:
        """Note the next value that the proof visits, for `reads_same`."""
        if is_trained:
            self._trained.add(len(self._values))
        self._indices.append(self._first.setdefault(id(value), len(self._values)))
        self._values.append(value)

    def reads_same(self, other: Watch) -> bool:
        """Return whether both proofs visited equal values, and these have not changed since."""
        if len(self._values) != len(other._values) or self._trained != other._trained:
            return False
        for index, (one, two) in enumerate(zip(self._values, other._values, strict=True)):
            if not _is_alike(one, two, is_trained=index in self._trained):
                return False
            if (
                isinstance(one, Tensor | nn.Module)
                and self._indices[index] != other._indices[index]
            ):
                return False
        return not (self.has_changed() or other.has_changed())

    def add(self, read: Callable[[], Sequence[object]]) -> None:
        self._reads.append((read, read()))

    def add_tensor(self, tensor: Tensor) -> None:
        self.add(lambda: _contents(tensor))

    def has_changed(self) -> bool:
        for read, old in self._reads:
            new = read()
            if len(new) != len(old):
                return True
            if not (all(map(is_, old, new)) or all(map(_is_same, old, new))):
                return True
        return False


def _is_same(old: object, new: object) -> bool:
    is_comparable = type(old) is type(new) and isinstance(old, (*CONSTANTS, bytes, MethodType))
    return old is new or (is_comparable and old == new)


def _is_alike(one: Any, two: Any, *, is_trained: bool) -> bool:
    """Compare two values without their parts, which the proof visits separately."""
    if one is two:
        return True
    if isinstance(one, Tensor) and isinstance(two, Tensor):
        forms = {(t.shape, t.dtype, t.device, t.layout, t.requires_grad) for t in (one, two)}
        is_dense = one.layout == torch.strided
        return len(forms) == 1 and (is_trained or (is_dense and torch.equal(one, two)))
    if isinstance(one, (*CONSTANTS, CodeType)) or is_function(one):
        return type(one) is type(two) and bool(one == two)
    if isinstance(one, tuple | list | dict) and type(one) is type(two):
        return len(one) == len(two)
    return type(one).__qualname__ == type(two).__qualname__ and not is_function(two)


def _contents(tensor: Tensor) -> list[object]:
    """Return values of which one changes if the tensor does."""
    if tensor.layout != torch.strided:
        return [tensor._version]
    if tensor.is_cpu and 0 < tensor.numel() <= MAX_COMPARED:
        values = tensor.detach().clone(memory_format=torch.contiguous_format).view(-1)
        return [values.view(torch.uint8).numpy().tobytes()]
    return [tensor._version, tensor.data_ptr()]
