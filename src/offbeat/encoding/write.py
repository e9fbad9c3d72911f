"""Encode a value as JSON and named tensors."""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import mmap
import os
import re
import struct
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import save, save_file
from torch import Tensor

from ..util.files import Content, MappedFile
from ..util.notices import Note
from .form import (
    ARRAY_DTYPE_PATTERN,
    METADATA_KEY,
    NATIVE_DTYPES,
    RAW_BYTE_DTYPES,
    EncodingError,
    is_copied_once,
    is_named_tuple,
    is_plain_dataclass,
    type_name,
)
from .single_copy import pack

SPOOLED = 16 << 20
"""The size in bytes from which `encode_spooled` uses a file."""
_INT_LIMIT = 1 << 53
"""Integers below this are exact in every JSON reader."""


def encode(value: Any, replace: Callable[[Any], Any] = lambda value: value) -> bytes:
    """Serialize a value in the safetensors format.

    Supports None, bool, int, float, str, bytes, tensors, NumPy arrays and scalars, list, tuple,
    dict, Counter, set, frozenset, deque, Path, dataclass instances, enums and named tuples. A
    tensor that occurs twice is stored once. Tensors that are not on the CPU are marked as such.

    Args:
        value: the value to serialize.
        replace: called with each unsupported value; returns a supported value to store instead.

    Raises:
        EncodingError: if a part of the value is unsupported. The message gives its path.
    """
    return save(*_file_contents(value, _Encoder(replace)))


def encode_apart(
    value: Any, inline: float, replace: Callable[[Any], Any] = lambda value: value
) -> tuple[bytes, list[Tensor]]:
    """Like `encode`, but store only about `inline` bytes of tensors and return the others.

    The returned tensors are contiguous and share the value's memory. Copy them into the tensors
    that `decode_apart` returns.
    """
    encoder = _Encoder(replace, inline)
    return save(*_file_contents(value, encoder)), encoder.apart


def encode_spooled(value: Any, replace: Callable[[Any], Any] = lambda value: value) -> Content:
    """Like `encode`, but a large result is mapped from a temporary file instead of held in memory.

    A value may contain such a result, which is then encoded as `bytes`.
    """
    tensors, metadata = _file_contents(value, _Encoder(replace))
    # Windows cannot delete a mapped file.
    if sum(tensor.nbytes for tensor in tensors.values()) >= SPOOLED and os.name == "posix":
        with suppress(OSError, SafetensorError), tempfile.TemporaryDirectory() as folder:
            save_file(tensors, path := Path(folder, "value"), metadata)
            with path.open("rb") as file:
                return memoryview(MappedFile(file.fileno(), 0, access=mmap.ACCESS_COPY))
    return save(tensors, metadata)


def encode_message(value: Any) -> Content:
    """Like `encode`, but copy a large value only once, to memory that is freed after sending."""
    tensors, metadata = _file_contents(value, _Encoder(lambda value: value))
    nbytes = sum(tensor.nbytes for tensor in tensors.values())
    return pack(tensors, metadata) if is_copied_once(nbytes) else save(tensors, metadata)


def _file_contents(value: Any, encoder: _Encoder) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and metadata that make up the safetensors file of `value`."""
    try:
        tree = encoder.tree(value, "")
        text = json.dumps(tree, allow_nan=False, separators=(",", ":"))
    except RecursionError:
        raise EncodingError("the value contains itself, or is nested too deeply") from None
    return encoder.tensors, {METADATA_KEY: text}


class _Encoder:
    """Converts a value to a JSON tree and collects its tensors.

    In every method, `at` is the value's path, such as `states.0.vector`. It names stored tensors
    and appears in errors. Tensors that exceed the remaining `inline` bytes go to `apart` instead of
    `tensors`. `_names` and `_apart_indices` map a tensor's `id` to its place in those two.
    """

    def __init__(self, replace: Callable[[Any], Any], inline: float = math.inf) -> None:
        self._replace, self._inline_budget = replace, inline
        self.apart: list[Tensor] = []
        self._apart_indices: dict[int, int] = {}
        self.tensors: dict[str, Tensor] = {}
        self._names: dict[int, str] = {}
        self._storages: set[int] = set()
        self._keep_alive: list[Any] = []
        """Keeps temporary objects alive, so that their ids are not reused."""

    def tree(self, value: Any, at: str) -> Any:
        kind = type(value)
        if value is None or kind is bool or kind is str:
            return value
        if kind is int:
            return value if abs(value) < _INT_LIMIT else {"int": f"{value:x}"}
        if kind is float:
            return value if math.isfinite(value) else {"float": struct.pack(">d", value).hex()}
        if kind is list:
            return self._items(value, at)
        if kind is tuple or kind is set or kind is frozenset:
            items = self._items(value, at)
            if kind is not tuple:
                # The iteration order of a set of strings differs between processes.
                items.sort(key=json.dumps)
            return {kind.__name__: items}
        if kind is deque:
            return {"deque": self._items(value, at), "maxlen": value.maxlen}
        if kind is dict:
            return self._mapping(value, at)
        if kind is Counter:
            return {"counter": self._mapping(value, at)}
        if kind is Tensor:
            return self._tensor(value, at)
        if kind is bytes:
            return {"bytes": self._add(_byte_tensor(value), at)}
        if kind is memoryview and isinstance(value.obj, mmap.mmap):
            return {"bytes": self._add(torch.frombuffer(value, dtype=torch.uint8), at)}
        if kind is Note:
            return str(value)
        if isinstance(value, Path):
            return {"path": str(value)}
        if isinstance(value, np.ndarray | np.generic):
            return self._array(value, at)
        return self._record(value, kind, at)

    def _items(self, values: Iterable[Any], at: str) -> list[Any]:
        # Skip building paths for plain integers: a random generator's state has 625 of them.
        return [
            item if type(item) is int and abs(item) < _INT_LIMIT else self.tree(item, _join(at, i))
            for i, item in enumerate(values)
        ]

    def _mapping(self, value: dict[Any, Any], at: str) -> Any:
        if all(type(key) is str for key in value):
            return {"dict": {key: self.tree(item, _join(at, key)) for key, item in value.items()}}
        items: list[Any] = []
        for i, (key, item) in enumerate(value.items()):
            name = _join(at, key if type(key) is str or type(key) is int else i)
            items.append([self.tree(key, f"{name}.key"), self.tree(item, name)])
        return {"items": items}

    def _record(self, value: Any, kind: type, at: str) -> Any:
        """Encode an enum, a named tuple or a dataclass. Pass any other value to `replace`."""
        where = f"{at or 'the value'}: "
        if isinstance(value, enum.Enum):
            if kind.__members__.get(str(value.name)) is not value:
                raise EncodingError(f"{where}{value!r} is not a single member of its enum")
            return {"enum": type_name(kind), "member": value.name}
        if is_named_tuple(kind):
            fields = {name: getattr(value, name) for name in kind._fields}
            return {"namedtuple": type_name(kind), "fields": self._fields(fields, at)}
        if not is_plain_dataclass(kind):
            substitute = self._replace(value)
            if substitute is not value:
                return self.tree(substitute, at)
            raise EncodingError(
                f"{where}{kind.__module__}.{kind.__qualname__} cannot be encoded; use tensors, "
                "numbers, strings, built-in containers or dataclasses"
            )
        fields = _instance_attributes(value, kind, where)
        return {"dataclass": type_name(kind), "fields": self._fields(fields, at)}

    def _fields(self, fields: dict[str, Any], at: str) -> dict[str, Any]:
        return {name: self.tree(item, _join(at, name)) for name, item in fields.items()}

    def _tensor(self, value: Tensor, at: str) -> Any:
        """Store a tensor on its first occurrence, and return the JSON object that refers to it."""
        if value.layout is not torch.strided or value.is_quantized or value.device.type == "meta":
            raise EncodingError(
                f"{at or 'the value'}: a tensor of layout {value.layout} on {value.device} "
                "cannot be encoded; make it dense"
            )
        if value.requires_grad:
            raise EncodingError(f"{at or 'the value'}: the tensor requires grad; detach it")
        device = {} if value.device.type == "cpu" else {"device": str(value.device)}
        name = self._names.get(id(value))
        # Scalars and empty tensors are always stored inline.
        if name is None and value.dim() and value.numel() and value.nbytes > self._inline_budget:
            return self._set_apart(value) | device
        is_native = value.dtype in NATIVE_DTYPES
        raw_form = {} if is_native else {"dtype": _dtype_name(value), "shape": list(value.shape)}
        if name is None:
            stored = value.detach().resolve_conj().resolve_neg().cpu().contiguous()
            if not is_native:
                if _dtype_name(value) not in RAW_BYTE_DTYPES:
                    raise EncodingError(f"{at or 'the value'}: {value.dtype} cannot be encoded")
                stored = stored.reshape(-1).view(torch.uint8)
            name = self._names[id(value)] = self._add(stored, at)
            self._keep_alive.append(value)
            self._inline_budget -= value.nbytes
        return {"tensor": name} | raw_form | device | _order_entry(value)

    def _set_apart(self, value: Tensor) -> dict[str, Any]:
        """Add a tensor to `apart`, and return what the decoder needs to allocate its place."""
        order = _order_entry(value).get("order", [*range(value.dim())])
        if id(value) not in self._apart_indices:
            self._apart_indices[id(value)] = len(self.apart)
            self.apart.append(value.resolve_conj().resolve_neg().permute(order).contiguous())
            self._keep_alive.append(value)
        form = {"dtype": _dtype_name(value), "shape": list(value.shape), "order": order}
        return {"apart": self._apart_indices[id(value)]} | form

    def _array(self, value: np.ndarray | np.generic, at: str) -> Any:
        array = np.array(value, order="C", copy=True)
        tag = "array" if isinstance(value, np.ndarray) else "scalar"
        kind = array.dtype.str
        if ARRAY_DTYPE_PATTERN.fullmatch(kind) is None:
            raise EncodingError(f"{at or 'the value'}: an array of {array.dtype} cannot be encoded")
        form = {"dtype": kind, "shape": list(array.shape)}
        try:
            stored = torch.from_numpy(array)
        except TypeError, ValueError:  # Strings, dates or a non-native byte order.
            stored = None
        if stored is None or stored.dtype not in NATIVE_DTYPES:
            stored = _byte_tensor(array.tobytes())
        return {tag: self._add(stored, at)} | form

    def _add(self, tensor: Tensor, at: str) -> str:
        """Add a tensor to the file under a unique name based on `at`, and return that name."""
        storage = tensor.untyped_storage().data_ptr()
        if storage and storage in self._storages:
            tensor = tensor.clone()  # safetensors refuses tensors that share memory.
        self._storages.add(tensor.untyped_storage().data_ptr())
        name = base = at or "value"
        count = 1
        while name in self.tensors or name == "__metadata__":
            count += 1
            name = f"{base}~{count}"
        self.tensors[name] = tensor
        return name


def _instance_attributes(value: Any, kind: type, where: str) -> dict[str, Any]:
    """Return a dataclass instance's fields and its other attributes. Errors start with `where`."""
    try:
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    except AttributeError as error:
        raise EncodingError(f"{where}{error}") from None
    for name, attribute in getattr(value, "__dict__", {}).items():
        class_attribute = getattr(kind, name, None)
        # A cached property can be recomputed from the fields.
        if name in fields or isinstance(class_attribute, cached_property):
            continue
        if class_attribute is not None:
            raise EncodingError(f"{where}{name} shadows a class attribute; rename it")
        fields[name] = attribute
    return fields


def _dtype_name(x: Tensor) -> str:
    return str(x.dtype).removeprefix("torch.")


def _order_entry(x: Tensor) -> dict[str, list[int]]:
    """Return {"order": dims} for a permuted layout, which affects how products round, or {}."""
    order = sorted(range(x.ndim), key=x.stride, reverse=True)
    return {"order": order} if not x.is_contiguous() and x.permute(order).is_contiguous() else {}


def _byte_tensor(data: bytes) -> Tensor:
    return torch.tensor(np.frombuffer(data, np.uint8))


def _join(at: str, part: Any) -> str:
    """Append `part` to the path `at`, replacing characters that are not portable."""
    clean = re.sub(r"[^\w.-]", "_", str(part), flags=re.ASCII)
    return f"{at}.{clean}" if at else clean
