"""Format definitions shared by the encoder and the decoder."""

from __future__ import annotations

import dataclasses
import re
import sys
from collections import deque
from typing import Any, cast

import torch
from torch import Tensor

from ..migrations.class_names import stored_class_name
from ..system.allocator import HUGE_FROM_BYTES

METADATA_KEY = "offbeat"
"""Key of the metadata that holds the JSON text."""
NATIVE_DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""Dtypes that safetensors stores directly, with their names in its header."""
RAW_BYTE_DTYPES = {
    name: cast(torch.dtype, getattr(torch, name))
    for name in (
        *("complex32", "complex64", "complex128", "uint16", "uint32", "uint64"),
        *("float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz", "float8_e8m0fnu"),
    )
    if hasattr(torch, name)
}
"""Dtypes that some or all versions of safetensors lack. They are stored as raw bytes."""
ARRAY_DTYPE_PATTERN = re.compile(r"[<>|][biufcSUmM]\d+(\[\w+\])?")
"""Matches the `numpy.dtype.str` of supported arrays. Object arrays are excluded."""
_BUILT_IN = (int, float, str, bytes, tuple, list, dict, set, frozenset, deque, BaseException)
"""Base classes from which a dataclass could inherit contents other than its fields."""


def is_copied_once(nbytes: int) -> bool:
    """Return whether a message of this size is written and read by `single_copy`."""
    return nbytes >= HUGE_FROM_BYTES and sys.byteorder == "little"


class EncodingError(ValueError):
    """Raised when a value cannot be encoded or data cannot be decoded."""


class MissingClassError(EncodingError):
    """Raised when data names a class that this process cannot find."""

    class_name = ""


def type_name(cls: type) -> str:
    """Return the name under which a class is stored: `module:qualname`."""
    # In a process started by multiprocessing, __main__ is called __mp_main__.
    module = "__main__" if cls.__module__ == "__mp_main__" else cls.__module__
    return stored_class_name(f"{module}:{cls.__qualname__}")


def is_named_tuple(cls: Any) -> bool:
    return issubclass(cls, tuple) and isinstance(getattr(cls, "_fields", None), tuple)


def is_plain_dataclass(cls: type) -> bool:
    """Return whether `cls` is a dataclass whose instances hold only attributes."""
    return dataclasses.is_dataclass(cls) and not issubclass(cls, (*_BUILT_IN, Tensor))
