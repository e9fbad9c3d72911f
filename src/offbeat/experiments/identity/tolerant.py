"""Describe a part of an experiment so that another machine can recognize it.

Bytecode and the last bits of computed numbers differ between machines. So the checksums cover the
syntax of code, and omit floating-point numbers, which are stored beside them. `other_machines`
compares these descriptions.
"""

from __future__ import annotations

import cmath
import dataclasses
import functools
import inspect
import math
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from itertools import starmap
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypedDict

import numpy as np
import torch

from ...util.file_cache import LF
from .digest import MAIN_NAMES, ModuleDigester, operations_of, summarize_code
from .inputs import Inputs, combine_checksums, digest_part
from .syntax import file_syntax, function_syntax, is_generated, nested_code

Number = float | list[float]
"""A scalar, or the `_sums` of arrays."""
_MAX_NUMBERS = 32
"""The further scalars and arrays of one name are summarized together."""
_CHUNK = 1 << 14
DETAILS = " (details)"
"""The suffix of a name under which those further numbers are summarized again, in groups.

Release 0.17 has neither such names nor those of defaults. Only common names are compared.
"""
_MISSING = type("_MISSING_TYPE", (), {"__module__": "dataclasses"})()
"""`dataclasses.MISSING` as saved checksums cover it. Python 3.15 gives it another class."""


class _Array(NamedTuple):
    shape: tuple[int, ...]
    chunks: list[tuple[float, complex]]
    """The sum of squares and the weighted sum of every `_CHUNK` values."""


class Tolerant(TypedDict):
    state: Inputs
    """Like the result of `inputs_of`, but without floating-point numbers and the initial model."""
    numbers: dict[str, list[Number]]
    """Those numbers, by the name of the variable, definition or part that holds them."""
    has_source: bool
    """If false, `state` covers the bytecode of some function instead of its syntax."""


def describe_tolerantly(name: str, part: Any) -> Tolerant:
    """Return the description of one field of an experiment, such as "problem"."""
    digester = _TolerantDigester()
    with digester.collecting(name):
        state = combine_checksums(digest_part(name, part, digester, LF, with_model=False))
    digester.add_defaults()  # Last, so that they change no checksum that release 0.17 stored.
    state = combine_checksums(digester.named) | state
    numbers: dict[str, list[Number]] = {}
    for key in [key for key in state if key in digester.floats]:
        numbers[key] = _summarize(digester.floats[key])
        if rest := digester.floats[key][_MAX_NUMBERS:]:
            state[key + DETAILS], numbers[key + DETAILS] = 0, _summarize_in_groups(rest)
    return Tolerant(state=state, numbers=numbers, has_source=digester.has_source)


class _TolerantDigester(ModuleDigester):
    """Also ignores what differs between operating systems and between versions of libraries."""

    def __init__(self) -> None:
        super().__init__()
        self.has_source = True
        self.floats: dict[str, list[Any]] = {}
        """The scalars and arrays that were left out of the checksums, by name."""
        self._found: list[Any] = []
        self._with_slots: list[Any] = []

    def add_defaults(self) -> None:
        """Name the defaults of the dataclasses with slots, which are not class attributes."""
        for cls in self._with_slots:  # A default may add to the list.
            fields = (f for f in dataclasses.fields(cls) if f.default is not dataclasses.MISSING)
            with self.collecting(name := f"a default of {cls.__qualname__}"):
                self.named[name].add(self.digest({f.name: f.default for f in fields}, files=False))

    @contextmanager
    def collecting(self, name: str) -> Generator[None]:
        """File the floats that the block reaches under a name, unless it has some already."""
        outer, self._found = self._found, []
        try:
            yield
        finally:
            if self._found:
                self.floats.setdefault(name, self._found)
            self._found = outer

    def digest(self, value: Any, *, files: bool = True) -> int:
        is_in_main = isinstance(value, type | FunctionType) and value.__module__ in MAIN_NAMES
        if is_in_main and value.__qualname__.isidentifier():
            with self.collecting(value.__qualname__):
                return super().digest(value, files=files)
        if isinstance(value, np.generic):  # NumPy 2 prints scalars differently.
            value = value.item()
        if type(value) is float and math.isfinite(value):
            self._found.append(value)
            value = 0.0
        elif value is dataclasses.MISSING:
            value = _MISSING
        elif type(value) is tuple:  # Whether equal tuples are one object depends on the compiler.
            value = list(value)
        elif type(value) is str or isinstance(value, PurePath):
            value = str(value).replace("\\", "/")
        return super().digest(value, files=files)

    def _digest_global(self, name: str, namespace: Mapping[str, Any]) -> int:
        if namespace.get("__name__") not in MAIN_NAMES:
            return super()._digest_global(name, namespace)
        with self.collecting(name):
            return super()._digest_global(name, namespace)

    def _state_components(self, value: Any, files: bool) -> Iterable[object]:
        if type(value).__module__.startswith("pandas") and hasattr(value, "to_numpy"):
            return [self.digest(_pandas_contents(value), files=files)]
        is_dense = isinstance(value, torch.Tensor) and value.layout == torch.strided
        if is_dense and value.is_floating_point():  # NumPy has no bfloat16.
            array = value.detach() if value.element_size() < 4 else value.numpy(force=True)
        elif isinstance(value, np.ndarray) and value.dtype.kind == "f":
            array = np.asarray(value)
        else:
            return super()._state_components(value, files)
        shape = tuple(array.shape)
        is_scalar = math.prod(shape) == 1 and math.isfinite(array.item())
        self._found.append(float(array.item()) if is_scalar else _read(array))
        return [str(value.dtype), shape]

    def _digest_attributes(self, values: Mapping[Any, Any]) -> list[object]:
        return super()._digest_attributes(
            {name: value for name, value in values.items() if not _is_bookkeeping(str(name), value)}
        )

    def _source_checksum(self, file: str) -> int:
        return file_syntax(file)

    def _members(self, cls: type) -> Mapping[str, Any]:
        """Leave out what Python adds to a dataclass or an enum, since each version has its own."""
        members = dict(super()._members(cls))
        if dataclasses.is_dataclass(cls):
            members["(fields)"] = [(f.name, f.default_factory) for f in dataclasses.fields(cls)]
            self._with_slots += [cls] if "__slots__" in members else []
        if issubclass(cls, Enum):
            members = {name: each for name, each in members.items() if not name.endswith("_")}
            members |= {name: each.value for name, each in cls.__members__.items()}
        names = (name for name in sorted(members) if not self._is_added(name, members[name]))
        return {name: members[name] for name in names}

    def _is_added(self, name: str, member: Any) -> bool:
        function = inspect.unwrap(member) if name.startswith("__") else None
        return isinstance(function, FunctionType) and (
            is_generated(function.__code__) or not self._is_user_code(function)
        )

    def _code_components(self, code: CodeType, namespace: Mapping[str, Any]) -> Iterator[object]:
        bytecode, global_names, attributes = summarize_code(code)
        syntax = function_syntax(code)
        self.has_source &= syntax is not None
        yield bytecode if syntax is None else syntax
        for each in (code, *nested_code(code)):
            for operation, argument in operations_of(each):
                if operation == "IMPORT_NAME":
                    self._add_sources(argument)
        for name in sorted(name for name in global_names & namespace.keys() if name[:2] != "__"):
            yield self._digest_global(name, namespace)
            module = namespace[name]
            if isinstance(module, ModuleType) and self._add_sources(module.__name__):
                used = sorted(each for each in attributes & vars(module).keys() if each[:2] != "__")
                yield [self._digest_global(attribute, vars(module)) for attribute in used]


def _pandas_contents(value: Any) -> list[object]:
    """Return the labels and values of a table, column or index, however pandas stores them."""
    if value.ndim == 2:
        return [[name, column] for name, column in value.items()]
    return [getattr(value, "index", None), value.to_numpy()]


def _is_bookkeeping(name: str, value: Any) -> bool:
    """Return whether an attribute is like those that versions of a library add, such as hooks."""
    is_empty = value is None or (isinstance(value, dict | set) and not value)
    return name.startswith("_") and (is_empty or name.endswith("_version"))


def _summarize(found: Sequence[Any]) -> list[Number]:
    first, rest = found[:_MAX_NUMBERS], found[_MAX_NUMBERS:]
    numbers: list[Number] = [each if type(each) is float else _sums([each]) for each in first]
    if rest:
        scalars = _read(np.array([each for each in rest if type(each) is float]))
        numbers.append(_sums([scalars, *(each for each in rest if type(each) is not float)]))
    return numbers


def _summarize_in_groups(found: Sequence[Any]) -> list[Number]:
    """Keep the scalars and each shape apart, so that large data cannot hide a small setting."""
    scalars = [each for each in found if type(each) is float]
    by_shape = defaultdict[tuple[int, ...], list[tuple[float, complex]]](list)
    for array in (each for each in found if type(each) is not float):
        by_shape[array.shape] += array.chunks
    groups = sorted(starmap(_Array, by_shape.items()), key=lambda group: math.prod(group.shape))
    are_data = len(scalars) > _MAX_NUMBERS
    return _summarize([_read(np.array(scalars))] if are_data else scalars) + _summarize(groups)


def _read(array: np.ndarray | torch.Tensor) -> _Array:
    """Sum an array in chunks, so that no converted copy of the whole is made."""
    flat, chunks = array.reshape(-1), list[tuple[float, complex]]()
    for start in range(0, len(flat), _CHUNK):
        chunk = flat[start : start + _CHUNK]
        if isinstance(chunk, torch.Tensor):
            chunk = chunk.float().numpy(force=True)
        values = chunk.astype(np.float64)
        values[~(np.abs(values) < 1e100)] = -1.0  # JSON cannot store a sum that is not finite.
        # Unlike `@`, `einsum` uses no threads, which are far slower on a busy machine.
        sums = np.einsum("ki,i", _weights()[:, : len(values)], values)
        chunks.append((float(np.einsum("i,i", values, values)), complex(*sums)))
    return _Array(tuple(array.shape), chunks)


def _sums(arrays: Iterable[_Array]) -> list[float]:
    """Return the norm of all values, and two sums that any change of a value or the order moves."""
    squares, total = 0.0, 0j
    for k, (square, weighted) in enumerate(chunk for array in arrays for chunk in array.chunks):
        squares += square
        total += cmath.exp(1j * k**2) * weighted
    return [float(f"{each:.8g}") for each in (math.sqrt(squares), total.real, total.imag)]


@functools.cache
def _weights() -> np.ndarray:
    """Return points on the unit circle, (2, _CHUNK), whose order has no pattern."""
    angles = np.arange(_CHUNK, dtype=np.float64) ** 2
    return np.stack([np.cos(angles), np.sin(angles)])
