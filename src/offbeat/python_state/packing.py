"""Turn a worker's changes into plain data, which any instance of its model can take over.

The result has only built-in values, tensors and arrays, so `encode` stores it, and `decode` reads
it without the user's classes. Every value other than an atom becomes a tuple that starts with a
tag. An object of the model or the loss becomes its path.

Unpacking imports nothing and calls no constructor of the user's, like `decode`.
"""

from __future__ import annotations

import dataclasses
import sys
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from enum import Enum
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution, Transform

from ..encoding import type_name
from ..encoding.form import ARRAY_DTYPE_PATTERN, is_named_tuple
from ..util.notices import say_once
from ..util.user_code import is_user_file
from .places import ABSENT

Key = tuple[str, Any]
"""The path of an object, and a key or the name of an attribute in it."""
Changes = dict[Key, Any]
Packed = list[tuple[str, Any, Any]]
"""The path, key and value of each change."""

ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_SEQUENCES = {cls.__name__: cls for cls in (list, tuple, set, frozenset, torch.Size)}
_MAPPINGS = {cls.__name__: cls for cls in (dict, OrderedDict, Counter)}
_CONSTANTS: dict[str, Any] = {
    "absent": ABSENT,
    **{cls.__name__: cls for cls in (int, float, list, dict, set)},  # For a `defaultdict`.
    **{str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)},
}
_CONSTANT_NAMES = {id(value): name for name, value in _CONSTANTS.items()}
_UNSTORABLE = "unstorable"


class _Unavailable(Exception):
    """A value cannot be packed or unpacked. The message is the name of its type."""


def pack(changes: Changes, paths: Mapping[int, str], *, in_memory: bool = False) -> Packed:
    """Return a copy of `changes`, in which each value that cannot be stored is marked as such.

    Args:
        paths: the path of each object of the model and the loss, by its id.
        in_memory: whether the result stays in this process. It can then refer to any object.
    """
    packer = _Packer(paths, in_memory)
    packed: Packed = []
    for (path, key), value in changes.items():
        try:
            packed.append((path, packer.pack(key), packer.pack(value)))
        except _Unavailable, RecursionError:
            packed.append((path, str(key or ""), (_UNSTORABLE, type(value).__name__)))
    return packed


def unpack(packed: Packed, objects: Mapping[str, Any]) -> Changes:
    """Return the changes for an instance whose objects have these paths. Warn of missing ones."""
    unpacker = _Unpacker(objects)
    changes: Changes = {}
    for path, key, value in packed:
        try:
            if path in objects:
                changes[path, unpacker.unpack(key)] = unpacker.unpack(value)
        except _Unavailable as error:
            say_once(f"{name_of(path, key)} has its initial value, as a {error} cannot be stored")
    return changes


def is_storable(value: object, paths: Mapping[int, str]) -> bool:
    return storage_problem(pack({("", None): value}, paths)) is None


def storage_problem(packed: Packed) -> str | None:
    """Return why these changes cannot be stored, if one of them cannot."""
    for path, key, value in packed:
        if isinstance(value, tuple) and value[0] == _UNSTORABLE:
            return (
                f"training sets {name_of(path, key)} to a {value[1]} that cannot be stored; create "
                "it in __init__, or keep it in a local variable"
            )
    return None


def name_of(path: str, key: Any) -> str:
    return f"{path}.{key}" if key and isinstance(key, str) else path


class _Packer:
    """Gives each object a name, so that one that occurs twice is unpacked as one object."""

    def __init__(self, paths: Mapping[int, str], in_memory: bool) -> None:
        self._paths = paths
        self._in_memory = in_memory
        self._packed: dict[int, tuple[str, Any]] = {}

    def pack(self, value: Any) -> Any:
        if type(value) in ATOMS or isinstance(value, np.number | np.bool_):
            return value
        if id(value) in _CONSTANT_NAMES:
            return "constant", _CONSTANT_NAMES[id(value)]
        if id(value) in self._paths:
            return "known", self._paths[id(value)]
        if id(value) in self._packed:
            return "known", self._packed[id(value)][0]
        tag, *parts = self._parts(value)
        name = f"#{len(self._packed)}"
        self._packed[id(value)] = name, value  # It stays alive, so that its id is not reused.
        return tag, name, *parts

    def _all(self, values: Any) -> list[Any]:
        is_flat = ATOMS.issuperset(map(type, values))
        return list(values if is_flat else map(self.pack, values))

    def _parts(self, value: Any) -> tuple[Any, ...]:
        kind = type(value)
        if (
            kind in (Tensor, nn.Parameter)
            and value.layout is torch.strided
            and not value.is_quantized
        ):
            return "tensor", value.detach().clone()
        if kind is np.ndarray and ARRAY_DTYPE_PATTERN.fullmatch(value.dtype.str):
            return "array", value.copy()
        if kind is torch.device:
            return "device", str(value)
        if kind in _SEQUENCES.values():
            return "sequence", kind.__name__, self._all(value)
        if kind in _MAPPINGS.values():
            return "mapping", kind.__name__, self._all(value), self._all(value.values())
        if kind is deque:
            return "deque", self._all(value), value.maxlen
        if kind is defaultdict:
            return "defaultdict", *self._all([value.default_factory, dict(value)])
        if kind is MethodType:
            return "method", self.pack(value.__self__), value.__name__
        if kind is weakref.ref:  # A recurrent layer has these to its weights.
            return "weakref", self.pack(value())
        if isinstance(value, Enum):
            return "member", self._class(kind), value.name
        if is_named_tuple(kind):
            return "named_tuple", self._class(kind), self._all(value)
        if _is_record(kind):
            entries = dict(value) if isinstance(value, dict) else {}
            return "record", self._class(kind), *self._all([dict(vars(value)), entries])
        # A closure may refer to the instance that made it, and so to other parameters.
        if self._in_memory and not (kind is FunctionType and value.__closure__):
            return "itself", value
        raise _Unavailable

    def _class(self, cls: type) -> type | str:
        if not self._in_memory and _find_class(type_name(cls)) is not cls:
            raise _Unavailable
        return cls if self._in_memory else type_name(cls)


class _Unpacker:
    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = dict(objects)

    def unpack(self, packed: Any) -> Any:
        if not isinstance(packed, tuple):
            return packed
        tag, name, *parts = packed
        if tag == "constant":
            return _CONSTANTS[name]
        if tag == "known" and name in self._objects:
            return self._objects[name]
        if tag in ("known", _UNSTORABLE):
            raise _Unavailable(name if tag == _UNSTORABLE else "part of it")
        value = self._objects[name] = self._build(tag, parts)
        return value

    def _all(self, packed: list[Any]) -> list[Any]:
        return list(map(self.unpack, packed) if tuple in map(type, packed) else packed)

    def _build(self, tag: str, parts: list[Any]) -> Any:
        match tag, *parts:
            case "tensor", tensor:
                return tensor.clone()
            case "array", array:
                return array.copy()
            case "device", name:
                return torch.device(name)
            case "sequence", kind, items:
                return _SEQUENCES[kind](self._all(items))
            case "mapping", kind, keys, values:
                return _MAPPINGS[kind](dict(zip(self._all(keys), self._all(values), strict=True)))
            case "deque", items, maxlen:
                return deque(self._all(items), maxlen)
            case "defaultdict", factory, entries:
                return defaultdict(self.unpack(factory), self.unpack(entries))
            case "method", owner, name:
                return getattr(self.unpack(owner), name)
            case "weakref", target:
                return None if target is None else weakref.ref(self.unpack(target))
            case "member", cls, name:
                return _required_class(cls).__members__[name]
            case "named_tuple", cls, items:
                return tuple.__new__(_required_class(cls), self._all(items))
            case "record", cls, attributes, entries:
                return _record(_required_class(cls), self.unpack(attributes), self.unpack(entries))
            case "itself", value:
                return value
            case _:
                raise ValueError(f"invalid state of the model: unknown tag {tag!r}")


def _base_of(cls: type) -> Any:
    """Return the built-in class that creates the instances of `cls`, if it is a supported one."""
    bases = (OrderedDict, dict, SimpleNamespace, object)
    base = next(base for base in bases if issubclass(cls, base))
    return base if cls.__new__ is base.__new__ else None


def _is_record(cls: type) -> bool:
    """Return whether attributes, and the entries of a dict, are all that an instance has."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    is_users = cls.__module__ in ("__main__", "__mp_main__") or is_user_file(file)
    is_known = issubclass(cls, nn.Module | Distribution | Transform | SimpleNamespace)
    is_plain = _base_of(cls) is not None and cls.__dictoffset__ != 0
    return is_plain and (is_known or is_users or dataclasses.is_dataclass(cls))


def _record(cls: type, attributes: dict[str, Any], entries: dict[Any, Any]) -> Any:
    base = _base_of(cls)
    instance = base.__new__(cls)
    vars(instance).update(attributes)
    for key, value in entries.items():
        base.__setitem__(instance, key, value)
    return instance


def _find_class(name: str) -> type | None:
    """Look up `module:qualname` in the modules that are already imported."""
    module, _, qualname = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        return None
    return found if issubclass(found, Enum) or is_named_tuple(found) or _is_record(found) else None


def _required_class(cls: type | str) -> Any:
    found = _find_class(cls) if isinstance(cls, str) else cls
    if found is None:
        raise _Unavailable(cls)
    return found
