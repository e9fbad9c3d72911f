"""The objects that can hold state. Each place remembers what its object held at first."""

from __future__ import annotations

import pickle
import random
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from operator import is_
from types import CellType, MemberDescriptorType
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

ABSENT = ...
"""The value of an attribute or key that was deleted."""
SMALL_BYTES = 64 << 10
"""Up to this size, a tensor's values are compared. Its version misses writes through `.data`."""


class Place(Protocol):
    def changes(self) -> dict[Any, Any]:
        """Return the new values by key. The key is None if the object changes as a whole."""
        ...

    def put(self, key: Any, value: Any) -> None: ...

    def restore(self, key: Any) -> None: ...


class Change(NamedTuple):
    """One of the `changes` of a place. Unlike a `Baseline`, it keeps no other object alive."""

    place: Place
    key: Any
    value: Any


@contextmanager
def undone(changes: Sequence[Change]) -> Generator[None]:
    """Take changes back for the duration of the block."""
    for place, key, _ in changes:
        place.restore(key)
    try:
        yield
    finally:
        for place, key, value in changes:
            place.put(key, value)


class Entries:
    """A dict, such as the attributes of an object."""

    def __init__(self, entries: Any) -> None:
        self._entries = entries
        self.kept = dict(entries)

    def changes(self) -> dict[Any, Any]:
        now = self._now()
        changed = {k: value for k, value in now.items() if self.kept.get(k, ABSENT) is not value}
        return changed | {key: ABSENT for key in self.kept if key not in now}

    def _now(self) -> dict[Any, Any]:
        return self._entries

    def put(self, key: Any, value: Any) -> None:
        if value is not ABSENT:
            self._entries[key] = value
        elif key in self._entries:
            del self._entries[key]

    def restore(self, key: Any) -> None:
        self.put(key, self.kept.get(key, ABSENT))

    def keep(self, key: Any, value: Any) -> None:
        self.kept[key] = value


class Slots(Entries):
    """The attributes of an object whose class has `__slots__`."""

    def __init__(self, owner: object) -> None:
        self._owner = owner
        members = (member for cls in type(owner).__mro__ for member in vars(cls).values())
        self._names = [m.__name__ for m in members if isinstance(m, MemberDescriptorType)]
        super().__init__(self._now())

    def _now(self) -> dict[Any, Any]:
        return {n: getattr(self._owner, n) for n in self._names if hasattr(self._owner, n)}

    def put(self, key: Any, value: Any) -> None:
        if value is not ABSENT:
            object.__setattr__(self._owner, key, value)
        elif hasattr(self._owner, key):
            object.__delattr__(self._owner, key)


class Binding(Entries):
    """One variable, whose `holder` is a module's globals, a class or the cell of a closure."""

    def __init__(self, holder: Any, name: str) -> None:
        self._holder = holder
        self._name = name
        super().__init__(self._now())

    def _now(self) -> dict[Any, Any]:
        holder, name = self._holder, self._name
        with suppress(KeyError, ValueError):  # It was deleted.
            if isinstance(holder, CellType):
                return {name: holder.cell_contents}
            return {name: (vars(holder) if isinstance(holder, type) else holder)[name]}
        return {}

    def put(self, key: Any, value: Any) -> None:
        holder = self._holder
        if isinstance(holder, CellType | type):
            setattr(holder, "cell_contents" if isinstance(holder, CellType) else key, value)
        else:
            holder[key] = value


class Access(NamedTuple):
    """How to read and write the contents of one type of object, and to compare two readings."""

    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    are_same: Callable[[Any, Any], bool]


class Contents:
    """An object that changes as a whole: a list, an array or a random generator."""

    def __init__(self, owner: Any, access: Access) -> None:
        self._owner = owner
        self._access = access
        self._kept = access.read(owner)

    def changes(self) -> dict[Any, Any]:
        now = self._access.read(self._owner)
        return {} if self._access.are_same(now, self._kept) else {None: now}

    def put(self, key: None, value: Any) -> None:
        self._access.write(self._owner, value)

    def restore(self, key: None) -> None:
        self.put(key, self._kept)

    def keep(self, key: None, value: Any) -> None:
        self._kept = value


class Elements:
    """A tensor that may be changed in place.

    If it is checked only `once` in a run, its copy is on the CPU, and its values are compared.
    Its version then advances with each write, for those who hold a copy on the device.
    """

    def __init__(self, tensor: Tensor, *, once: bool = False) -> None:
        self._trusts_version = not once and tensor.nbytes > SMALL_BYTES
        self._once = once
        self._tensor = tensor
        self._memory = tensor.data  # Assigning to `.data` points a tensor to other memory.
        self._kept = self._memory.to("cpu", copy=True) if once else self._memory.clone()
        self._version = tensor._version

    def changes(self) -> dict[Any, Any]:
        tensor = self._tensor
        if tensor.is_set_to(self._memory) and tensor.grad_fn is None:
            is_unwritten = self._trusts_version and tensor._version == self._version
            # The version also counts writes that were undone, as those of an evaluation are.
            if is_unwritten or are_equal(tensor.to(self._kept.device), self._kept):
                self._version = tensor._version
                return {}
        return {None: tensor.detach().clone()}

    def put(self, key: None, value: Tensor) -> None:
        memory = self._memory
        fits = value.shape == memory.shape and value.dtype == memory.dtype
        # Keep the memory if possible, since other tensors may be views of it.
        self._tensor.data = memory.copy_(value) if fits else value.to(memory.device, copy=True)
        self._count_write()
        self._version = -1

    def restore(self, key: None) -> None:
        if self._tensor.grad_fn is not None:  # As after `self.total += loss`.
            self._tensor.detach_()
        self._tensor.data = self._memory.copy_(self._kept)
        self._count_write()
        self._version = self._tensor._version

    def _count_write(self) -> None:
        if self._once:
            increment_version(self._tensor)


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor has ordinary memory, which can be read and written in place."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_plain and not (tensor.is_inference() or tensor.is_meta)


def are_equal(one: Tensor, other: Tensor) -> bool:
    if one.shape != other.shape:
        return False
    return torch.equal(one, other) or torch.allclose(one, other, rtol=0, atol=0, equal_nan=True)


def _refill(container: Any, items: list[Any]) -> None:
    container.clear()
    (container.update if isinstance(container, set) else container.extend)(items)


def _are_identical(one: list[Any], other: list[Any]) -> bool:
    return len(one) == len(other) and all(map(is_, one, other))


def _pickle_alike(one: Any, other: Any) -> bool:
    return pickle.dumps(one) == pickle.dumps(other)


def _set_numpy_state(generator: np.random.Generator, state: Any) -> None:
    generator.bit_generator.state = state


COLLECTIONS = (list, deque, set)
ITEMS = Access(list, _refill, _are_identical)
ARRAY = Access(np.copy, np.copyto, lambda one, other: one.tobytes() == other.tobytes())
GENERATORS: dict[type, Access] = {
    random.Random: Access(random.Random.getstate, random.Random.setstate, tuple.__eq__),
    np.random.Generator: Access(lambda g: g.bit_generator.state, _set_numpy_state, _pickle_alike),
    np.random.RandomState: Access(
        lambda g: g.get_state(legacy=False), lambda g, state: g.set_state(state), _pickle_alike
    ),
    torch.Generator: Access(lambda g: g.get_state(), lambda g, s: g.set_state(s), torch.equal),
}
