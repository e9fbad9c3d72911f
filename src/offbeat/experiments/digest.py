"""Checksums of Python objects and of the user's code, equal from one process to the next."""

from __future__ import annotations

import dataclasses
import dis
import functools
import os
import pickle
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from ..util.file_cache import checksum
from ..util.user_code import is_user_file, user_sources

_SCALARS = (type(None), bool, int, float, complex, torch.dtype, torch.device, np.generic)
_MAIN = ("__main__", "__mp_main__")
_CLASS_METADATA = ("_abc_impl", "_is_protocol")


def crc(*parts: object) -> int:
    """Return the CRC-32 of numbers, strings and lists or tuples of them."""
    return zlib.crc32(ascii(parts).encode())


class Digester:
    """Computes checksums of objects, following the user's functions to the globals that they use.

    Library code is hashed by name only. Globals and attributes whose names contain "cache" are
    skipped.

    Attributes:
        named: the checksums of the source files and notebook definitions that were reached.
        is_plain: whether only values that a config file describes completely were reached.
    """

    def __init__(self) -> None:
        self.named = defaultdict[str, set[int]](set)
        self.is_plain = True
        # Holding the objects keeps their ids from being reused.
        self._seen: dict[tuple[int, bool], tuple[object, int]] = {}
        self._modules: dict[str, bool] = {}

    def digest(self, value: Any, *, files: bool = True) -> int:
        """Return a checksum. If `files` is set, a file's path is hashed by the file's contents."""
        if isinstance(value, Enum):
            return crc(type(value).__qualname__, value.name)
        if isinstance(value, _SCALARS):
            return crc(value)
        if isinstance(value, str | PurePath):
            text = str(value)
            return checksum(text) if files and is_file(text) else crc(text)
        key = id(value), files
        if key not in self._seen:
            self._seen[key] = value, 0  # A placeholder that breaks reference cycles.
            self._seen[key] = value, crc(*self._parts(value, files))
            is_in_main = isinstance(value, type | FunctionType) and value.__module__ in _MAIN
            if is_in_main and value.__qualname__.isidentifier():
                self.named[value.__qualname__].add(self._seen[key][1])
        return self._seen[key][1]

    def _parts(self, value: Any, files: bool) -> Iterable[object]:
        each = functools.partial(self.digest, files=files)
        if isinstance(value, type | FunctionType):
            return self._definition(value)
        if isinstance(value, functools.partial):
            return map(self.digest, (value.func, value.args, value.keywords))
        if dataclasses.is_dataclass(value):
            return [self.digest(type(value)), *self._attributes(given_fields(value))]
        if type(value) in (list, tuple):
            return map(each, value)
        if type(value) is dict:
            return [(each(key), each(item)) for key, item in value.items()]
        if isinstance(value, set | frozenset):
            return sorted(map(each, value))
        self.is_plain = False
        if isinstance(value, ModuleType):
            return [self._add_sources(value.__name__), value.__name__]
        if isinstance(value, MethodType):
            return map(self.digest, (value.__func__, value.__self__))
        if isinstance(value, property):
            return [self.digest(value.fget)]
        if isinstance(value, functools.cached_property):
            return [self.digest(value.func)]
        if isinstance(value, staticmethod | classmethod) or hasattr(type(value), "cache_info"):
            return [self.digest(value.__wrapped__)]
        # Objects that cannot be read or pickled, such as locks and open files, are hashed by type.
        with suppress(TypeError, ValueError, RuntimeError, AttributeError, pickle.PickleError):
            return [self.digest(type(value)), *self._state(value, files)]
        return [self.digest(type(value))]

    def _state(self, value: Any, files: bool) -> Iterable[object]:
        if isinstance(value, bytes | bytearray):
            return [zlib.crc32(value)]
        if isinstance(value, torch.Tensor):
            return _tensor(value)
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            data = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            return [str(value.dtype), value.shape, zlib.crc32(data.data)]
        if type(value).__module__.startswith("offbeat."):
            # The private attributes of lazy splits change as they are read, except for indices.
            attributes = vars(value).items()
            return self._attributes(
                {k: v for k, v in attributes if k[0] != "_" or isinstance(v, torch.Tensor)}
            )
        reduced = value.__reduce_ex__(4)
        if isinstance(reduced, str):
            return [reduced]
        _, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
        rest = self.digest([arguments, list(items or ()), list(pairs or ())], files=files)
        if isinstance(state, dict):
            return [rest, *self._attributes(state)]
        return [rest, self.digest(state, files=files)]

    def _attributes(self, values: Mapping[Any, Any]) -> list[object]:
        kept = sorted((name for name in values if not _is_cache(name, values[name])), key=str)
        return [(str(name), self.digest(values[name])) for name in kept]

    def _definition(self, value: type | FunctionType) -> Iterator[object]:
        yield value.__qualname__
        if isinstance(value, FunctionType):
            # A library's closure, such as a decorator's wrapper, may hold the user's function.
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # The cell is empty.
                    if self._is_users(value) or isinstance(cell.cell_contents, FunctionType):
                        yield self.digest(cell.cell_contents, files=False)
        if not self._is_users(value):
            return
        self.is_plain = False
        if isinstance(value, FunctionType):
            yield self.digest([value.__defaults__, value.__kwdefaults__], files=False)
            yield from self._code(value.__code__, value.__globals__)
            return
        yield self.digest(value.__bases__)
        for name, member in vars(value).items():
            is_special = name.startswith("__") and not isinstance(member, FunctionType)
            if not (is_special or name in _CLASS_METADATA or _is_cache(name, member)):
                yield name, self.digest(member, files=False)

    def _code(self, code: CodeType, namespace: Mapping[str, Any]) -> Iterator[object]:
        yield code.co_code, code.co_names
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                yield from self._code(constant, namespace)
            else:
                yield self.digest(constant, files=False)
        for instruction in dis.get_instructions(code):
            name = instruction.argval
            if instruction.opname == "IMPORT_NAME":
                self._add_sources(name)
            elif instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and name in namespace:
                yield self._global(name, namespace)
                module = namespace[name]
                if isinstance(module, ModuleType) and self._add_sources(module.__name__):
                    used = (attribute for attribute in code.co_names if attribute in vars(module))
                    yield [self._global(attribute, vars(module)) for attribute in used]

    def _global(self, name: str, namespace: Mapping[str, Any]) -> int:
        value = namespace[name]
        if name.startswith("__") or _is_cache(name, value):
            return 0
        if namespace.get("__name__") not in _MAIN:
            # Paths derived from `__file__` differ after a project is moved.
            is_absolute = isinstance(value, str | PurePath) and os.path.isabs(value)
            return 0 if is_absolute else self.digest(value, files=False)
        result = self.digest(value, files=False)
        if not isinstance(value, ModuleType):
            self.named[name].add(result)
        return result

    def _is_users(self, value: type | FunctionType) -> bool:
        module = value.__module__
        if isinstance(value, FunctionType):  # `functools.wraps` replaces `__module__`.
            module = value.__globals__.get("__name__", "")
        return module in _MAIN or module not in sys.modules or self._add_sources(module)

    def _add_sources(self, module: str) -> bool:
        """Record the files of a module and its imports; return whether it is the user's."""
        if module not in self._modules:
            sources = {} if module in _MAIN else user_sources(module)
            file = getattr(sys.modules.get(module), "__file__", None)
            if module not in _MAIN and file and is_user_file(file):
                sources[module] = file
            for source in sources.values():
                self.named[os.path.basename(source)].add(checksum(source))
            self._modules[module] = module in sources
        return self._modules[module]


def is_file(text: str) -> bool:
    """Return whether a string is the name of an existing file."""
    return len(text) < 4096 and os.path.isfile(os.path.expanduser(text))


def given_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass, without those that hold a constant default."""
    fields = (field for field in dataclasses.fields(value) if not field.metadata.get("derived"))
    held = ((field, getattr(value, field.name, None)) for field in fields)
    return {
        field.name: item
        for field, item in held
        if not (isinstance(item, (*_SCALARS, str)) and repr(item) == repr(field.default))
    }


def _is_cache(name: object, value: object) -> bool:
    return "cache" in str(name).lower() and not (callable(value) or isinstance(value, bool))


def _tensor(tensor: torch.Tensor) -> list[object]:
    tensor = tensor.detach()
    parts: list[object] = [str(tensor.dtype), tuple(tensor.shape)]
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse_coo().coalesce()
        return [*parts, *_tensor(sparse.indices()), *_tensor(sparse.values())]
    data = tensor.cpu().contiguous().reshape(-1).view(torch.uint8)
    return [*parts, zlib.crc32(data.numpy().data)]
