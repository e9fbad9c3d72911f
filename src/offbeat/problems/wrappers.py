"""Look through the user's own datasets that only select and transform the samples of another.

A wrapper's `__getitem__` is run once on tokens, which stand for `self`, the index and the sample.
It gets no global variables, so it can reach nothing else: it cannot keep state or draw a number.
Tokens cannot be compared or tested, so it takes the same path for every index. Anything but the
few operations that the tokens record raises an error, and the dataset is then not a wrapper.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import CodeType, FunctionType, NoneType
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.subsets import are_integers, is_plain_subset, look_up

IndexMap = Callable[[NDArray[Any]], NDArray[Any]]
_CONSTANTS = (NoneType, bool, int, float, str)
_INDEX_TABLES = (list, tuple, range, np.ndarray, Tensor)


@dataclass
class Layer:
    """What one wrapper or `Subset` does. It holds datasets and transforms by attribute name."""

    inner: str = ""
    maps: tuple[IndexMap, ...] = ()
    """Applied in order, they turn its indices into those of the inner dataset."""
    transforms: list[str] = field(default_factory=list[str])


class Unwrapped(NamedTuple):
    """The dataset inside all wrappers and subsets, and what these do to its samples, in order."""

    dataset: Any
    maps: tuple[IndexMap, ...] = ()
    transforms: tuple[Any, ...] = ()

    def rows_of(self, indices: NDArray[Any]) -> NDArray[Any]:
        for index_map in self.maps:
            indices = index_map(indices)
        return indices


def unwrap(dataset: Any) -> Unwrapped:
    """Return what is inside a dataset as it is now. A dataset of torchvision is never opened."""
    layer = layer_of(dataset)
    if layer is None:
        return Unwrapped(dataset)
    inner = unwrap(getattr(dataset, layer.inner))
    transforms = tuple(getattr(dataset, name) for name in layer.transforms)
    return Unwrapped(inner.dataset, layer.maps + inner.maps, inner.transforms + transforms)


def is_torchvision(dataset: object) -> bool:
    vision = sys.modules.get("torchvision.datasets.vision")  # Importing it would take seconds.
    return vision is not None and isinstance(dataset, vision.VisionDataset)


def layer_of(dataset: Any) -> Layer | None:
    """Return what a wrapper or a `Subset` does, or None for any other dataset."""
    if is_plain_subset(dataset):
        return Layer("dataset", (partial(look_up, dataset.indices),))
    kind: Any = type(dataset)
    method = getattr(kind, "__getitem__", None)
    is_plain = isinstance(method, FunctionType) and kind.__getattribute__ is object.__getattribute__
    if not is_plain or is_torchvision(dataset) or hasattr(dataset, "__getitems__"):
        return None
    try:
        return _traced(dataset, kind.__getitem__)
    except Exception:  # The user's code may raise anything.
        return None


def _traced(dataset: Any, method: FunctionType) -> Layer | None:
    code = method.__code__
    if code.co_exceptiontable or CodeType in map(type, code.co_consts):
        return None  # A `try`, perhaps in a nested function, could hide the errors of the tokens.
    functions = {"int": _Integer.item, "len": len}
    builtins = {name: functions[name] for name in functions.keys() - method.__globals__.keys()}
    namespace = {"__builtins__": builtins}
    layer = Layer()
    sample = FunctionType(code, namespace)(_Self(dataset, layer), _Index(()))
    is_pair = type(sample) is tuple and list(map(type, sample)) == [_Image, _Integer]
    return layer if is_pair and sample[0]._is_latest and len(namespace) == 1 else None


class _Token:
    __slots__ = ()
    __bool__ = __eq__ = __hash__ = __iter__ = None  # pyright: ignore[reportAssignmentType]
    __format__ = __str__ = None  # pyright: ignore[reportAssignmentType]


class _Integer(_Token):
    """The label, or an index."""

    __slots__ = ()

    def item(self) -> Self:
        _require(isinstance(self, _Integer))  # pyright: ignore[reportUnnecessaryIsInstance]
        return self


@dataclass(eq=False, slots=True)
class _Index(_Integer):
    _maps: tuple[IndexMap, ...]

    def __add__(self, number: int) -> _Index:
        _require(type(number) is int)
        return _Index((*self._maps, lambda rows: rows + number))

    __radd__ = __add__

    def __mod__(self, number: int) -> _Index:
        _require(type(number) is int and number > 0)
        return _Index((*self._maps, lambda rows: rows % number))


@dataclass(eq=False, slots=True)
class _Image(_Token):
    _is_latest: bool = True
    """Whether no transform has been given it. A discarded result would still have drawn."""


@dataclass(eq=False, slots=True)
class _Attribute(_Token):
    """A table of indices, the inner dataset or a transform, depending on how it is used."""

    _name: str
    _value: Any
    _layer: Layer

    def __bool__(self) -> bool:  # pyright: ignore[reportIncompatibleVariableOverride]
        return bool(self._value)

    def __len__(self) -> int:
        return len(self._value)

    def __getitem__(self, index: _Index) -> _Index | tuple[_Image, _Integer]:
        if type(self._value) in _INDEX_TABLES:
            _require(are_integers(self._value))
            return _Index((*index._maps, partial(look_up, self._value)))
        _require(not self._layer.inner)
        self._layer.inner = self._name
        self._layer.maps = index._maps
        return _Image(), _Integer()

    def __call__(self, image: _Image) -> _Image:
        _require(image._is_latest)
        image._is_latest = False
        self._layer.transforms.append(self._name)
        return _Image()


@dataclass(frozen=True, eq=False, slots=True)
class _Self(_Token):
    _dataset: Any
    _layer: Layer

    def __getattribute__(self, name: str) -> Any:
        dataset = object.__getattribute__(self, "_dataset")
        layer = object.__getattribute__(self, "_layer")
        # A method or a property would run code that the tokens do not see.
        _require(not hasattr(inspect.getattr_static(type(dataset), name, None), "__get__"))
        value = object.__getattribute__(dataset, name)
        return value if type(value) in _CONSTANTS else _Attribute(name, value, layer)


def _require(condition: bool) -> None:
    if not condition:
        raise TypeError("a wrapper does not do this")
