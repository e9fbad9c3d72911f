"""Message classes and their wire format.

Declare a message next to the method that sends it:

    @message
    class Push:
        gradient: Tensor  # (d,)
        taken_at: int

A message is sent as one frame: a fixed-size header (message type, scalar fields, and the dtype and
shape of each tensor) followed by the tensor data. Messages are never pickled.
"""

from __future__ import annotations

import dataclasses
import math
import struct
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, dataclass_transform, get_type_hints

import torch
from torch import Tensor

MAX_DIMENSIONS = 4
DTYPES: tuple[torch.dtype, ...] = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.uint8,
    torch.bool,
)
_DTYPE_CODES: Mapping[torch.dtype, int] = {dtype: code for code, dtype in enumerate(DTYPES)}
_SHAPE_PADDING = [(0,) * (MAX_DIMENSIONS - dimensions) for dimensions in range(MAX_DIMENSIONS + 1)]
"""The zeros that extend a shape to `MAX_DIMENSIONS`, indexed by its number of dimensions."""
_SCALAR_FORMATS: Mapping[type, str] = {int: "q", float: "d", bool: "?"}
_ACCEPTED_TYPES: Mapping[type, tuple[type, ...]] = {
    Tensor: (Tensor,),
    int: (int,),
    float: (float, int),
    bool: (bool,),
}
_TENSOR_FORMAT = f"BB{MAX_DIMENSIONS}q"
"""A tensor's entry in the header: dtype code, number of dimensions and padded shape."""
_KIND = struct.Struct("<I")
"""The first entry of every header: the message type, as the CRC-32 of the class's name."""
ATTACHMENT = "_attachment"
"""An attribute with bytes that the runtime carries with a message. Methods never see it."""
SHARED_SIZE = "shared size"  # Checkpoints store this name, which no field can have.
"""The attribute that marks a result of `Node.freeze` in a simulation. It holds the timed bytes."""

type Buffer = bytearray | memoryview
"""A writable buffer, because a receiver may modify the tensors that view it."""


class Allocator(Protocol):
    """Allocates tensors that a transport can send without another copy."""

    min_bytes: int
    """Smaller tensors do not benefit from it."""

    def tensor(self, count: int, dtype: torch.dtype) -> Tensor: ...


class MessageError(ValueError):
    """A message that cannot be declared, packed or parsed."""


class Codec:
    """Serializes and parses the messages of one class.

    The header holds the message type (`kind`), the scalar fields (`numbers`), and an entry for each
    of the `tensors`. Instances are built through `__dict__`, since message classes are frozen.
    """

    def __init__(self, cls: type, name: str, hints: dict[str, type]) -> None:
        self._hints = hints
        self.cls = cls
        self.name = name
        self.kind = zlib.crc32(self.name.encode())
        self.fields = tuple(hints)
        self.tensors = tuple(name for name, hint in hints.items() if hint is Tensor)
        self.numbers = tuple(name for name, hint in hints.items() if hint is not Tensor)
        self.floats = tuple(name for name, hint in hints.items() if hint is float)
        self.header = struct.Struct(
            "<I"
            + "".join(_SCALAR_FORMATS[hints[name]] for name in self.numbers)
            + _TENSOR_FORMAT * len(self.tensors)
        )
        self._accepted = tuple((name, _ACCEPTED_TYPES[hint]) for name, hint in hints.items())

    def __reduce__(self) -> tuple[Any, ...]:
        """Register the message class in the process that unpickles this codec."""
        return _register, (self.cls, self.name, self._hints)

    def size(self, message: object) -> int:
        """Return the message's size on the wire in bytes, excluding padding."""
        total = self.header.size
        for name in self.tensors:
            total += message.__dict__[name].nbytes
        return total

    def copy[T](self, message: T, clone: Callable[[Tensor], Tensor] = Tensor.clone) -> T:
        """Return a copy of the message that later changes to its tensors do not affect.

        Raises:
            MessageError: if a field's value does not have the declared type.
        """
        duplicate = object.__new__(self.cls)
        values = duplicate.__dict__
        values.update(message.__dict__)
        self._check_field_types(values)
        for name in self.tensors:
            values[name] = clone(values[name])
        return duplicate  # pyright: ignore[reportReturnType]

    def to[T](self, message: T, device: torch.device) -> T:
        """Return the message with its tensors on `device`, without a copy if they already are."""
        if all(message.__dict__[name].device == device for name in self.tensors):
            return message
        return self.copy(message, lambda tensor: tensor.to(device))

    def parts(
        self, message: object, pool: Allocator | None = None
    ) -> tuple[bytes, *tuple[Tensor, ...]]:
        """Return the message's header followed by its tensors, contiguous and on the CPU.

        Tensors are copied only if necessary. Large copies are allocated from `pool`.

        Raises:
            MessageError: if a value does not have the declared type or cannot be serialized.
        """
        values = message.__dict__
        self._check_field_types(values)
        tensors: list[Tensor] = []
        tensor_entries: list[int] = []
        for name in self.tensors:
            tensor: Tensor = values[name]
            code, dimensions = _DTYPE_CODES.get(tensor.dtype), tensor.dim()
            if code is None or dimensions > MAX_DIMENSIONS:
                raise MessageError(
                    f"{self.name}.{name} is a {tensor.dtype} tensor of {dimensions} dimensions; "
                    f"messages support at most {MAX_DIMENSIONS} dimensions and the dtypes "
                    f"{', '.join(map(str, DTYPES))}"
                )
            tensor_entries += (code, dimensions, *tensor.shape, *_SHAPE_PADDING[dimensions])
            tensors.append(_sendable(tensor, pool))
        numbers = [*map(values.__getitem__, self.numbers)]
        try:
            header = self.header.pack(self.kind, *numbers, *tensor_entries)
        except struct.error as error:
            listed = ", ".join(f"{n} = {v}" for n, v in zip(self.numbers, numbers, strict=True))
            raise MessageError(f"{self.name}: {error} ({listed})") from None
        return (header, *tensors)

    def unpack(self, parts: Sequence[Buffer], at: int = 0) -> Any:
        """Parse a message from its header and tensor buffers. Its tensors view the buffers.

        Args:
            at: the offset of the header in the first part.

        Raises:
            MessageError: if the parts do not form a message of this class.
        """
        header, *bodies = parts
        length = len(header) - at
        if length != self.header.size or len(bodies) != len(self.tensors):
            raise MessageError(
                f"{self.name}: got a header of {length} bytes and {len(bodies)} tensors; "
                f"expected {self.header.size} and {len(self.tensors)}"
            )
        _kind, *values = self.header.unpack_from(header, at)
        contents: dict[str, Any] = dict(zip(self.numbers, values, strict=False))
        offset = len(self.numbers)
        for name, body in zip(self.tensors, bodies, strict=True):
            # Read this tensor's entry, which is laid out as `_TENSOR_FORMAT`.
            code, dimensions = values[offset], values[offset + 1]
            shape = values[offset + 2 : offset + 2 + dimensions]
            offset += 2 + MAX_DIMENSIONS
            if code >= len(DTYPES) or dimensions > MAX_DIMENSIONS or min(shape, default=0) < 0:
                raise MessageError(f"{self.name}.{name}: invalid dtype {code} or shape {shape}")
            dtype, count = DTYPES[code], math.prod(shape)
            if count * dtype.itemsize != len(body):
                raise MessageError(
                    f"{self.name}.{name}: shape {shape} needs {count * dtype.itemsize} bytes, "
                    f"got {len(body)}"
                )
            flat = torch.frombuffer(body, dtype=dtype) if count else torch.empty(0, dtype=dtype)
            try:
                contents[name] = flat if dimensions == 1 else flat.view(shape)
            except RuntimeError:  # An empty tensor whose other dimensions overflow.
                raise MessageError(f"{self.name}.{name}: invalid shape {shape}") from None
        message = object.__new__(self.cls)
        message.__dict__.update(contents)
        return message

    def _check_field_types(self, values: Mapping[str, Any]) -> None:
        for name, accepted in self._accepted:
            if not isinstance(values[name], accepted):
                raise MessageError(
                    f"{self.name}.{name} is declared {accepted[0].__name__} but holds "
                    f"{type(values[name]).__name__}"
                )


_BY_TYPE: dict[type, Codec] = {}
_BY_KIND: dict[int, Codec] = {}


@dataclass_transform(frozen_default=True)
def message[T](cls: type[T]) -> type[T]:
    """Class decorator that declares a message type for `Node.send` and `Node.recv`.

    The class becomes a frozen dataclass. Its fields must be `Tensor` (at most 4 dimensions), `int`,
    `float`, `bool` or another message type, such as a compressor's `Compressed`.

    Raises:
        MessageError: if a field has any other type.
    """
    frozen = dataclasses.dataclass(frozen=True, eq=False)(cls)
    codec = _register(frozen, f"{cls.__module__}:{cls.__qualname__}", _field_types(frozen))
    # A class defined in a notebook reaches a child process by pickling, with its attributes.
    # Attach the codec, because unpickling it registers the class there (see `Codec.__reduce__`).
    frozen.__codec__ = codec  # pyright: ignore[reportAttributeAccessIssue]
    return frozen


def _register(cls: type, name: str, hints: dict[str, type]) -> Codec:
    """Create the codec of a message class, and index it by class and by wire ID."""
    codec = Codec(cls, name, hints)
    known = _BY_KIND.get(codec.kind)
    if known is not None and known.name != codec.name:
        raise MessageError(f"rename {codec.name}: its message ID collides with {known.name}")
    _BY_TYPE[cls] = codec
    _BY_KIND[codec.kind] = codec
    return codec


def codec_of(cls: type) -> Codec:
    """Return the codec of a message class.

    Raises:
        MessageError: if the class was not declared with `@message`.
    """
    try:
        return _BY_TYPE[cls]
    except KeyError:
        raise MessageError(
            f"{cls.__qualname__} is not a message; declare the class with @offbeat.message"
        ) from None


def unpack(parts: Sequence[Buffer], at: int = 0) -> Any:
    """Parse a message of any declared class. Its tensors are CPU views of `parts`.

    Args:
        at: the offset of the header in the first part.

    Raises:
        MessageError: if the message type is unknown or the parts do not match it.
    """
    if not parts or len(parts[0]) - at < _KIND.size:
        raise MessageError(f"truncated message with parts of {[len(part) for part in parts]} bytes")
    (kind,) = _KIND.unpack_from(parts[0], at)
    codec = _BY_KIND.get(kind)
    if codec is None:
        raise MessageError(f"unknown message type {kind:#010x}")
    return codec.unpack(parts, at)


def _sendable(tensor: Tensor, pool: Allocator | None) -> Tensor:
    """Return `tensor` as a contiguous CPU tensor, copying it only if necessary."""
    # Return the caller's own tensor if possible: the transport checks it for later modifications.
    if tensor.is_cpu and tensor.is_contiguous():
        return tensor.detach() if tensor.requires_grad else tensor
    if pool is None or tensor.nbytes < pool.min_bytes:
        return tensor.detach().contiguous().cpu()
    copied = pool.tensor(tensor.numel(), tensor.dtype).view(tensor.shape)
    return copied.copy_(tensor.detach())


def _field_types(cls: type) -> dict[str, type]:
    """Return the type of each field. A nested message is flattened into `field.name` entries."""
    # Resolve annotations with the locals of the code that applied `@message`, because a message
    # may be declared inside a function.
    frame = sys._getframe(2)
    hints: dict[str, Any] = get_type_hints(cls, localns={**frame.f_locals, "Tensor": Tensor})
    flat: dict[str, type] = {}
    for field in dataclasses.fields(cls):
        if (hint := hints[field.name]) is Tensor or hint in _SCALAR_FORMATS:
            flat[field.name] = hint
        elif (inner := _BY_TYPE.get(hint)) is not None:
            flat |= {f"{field.name}.{name}": kind for name, kind in inner._hints.items()}
            setattr(cls, field.name, _Nested(field.name, inner))
        else:
            raise MessageError(
                f"{cls.__qualname__}.{field.name} is declared {field.type}; "
                "message fields must be Tensor, int, float, bool or another message type"
            )
    return flat


class _Nested:
    """The descriptor of a field that holds another message.

    It stores the inner message's fields in the outer one's `__dict__`, under keys such as
    "gradient.coded", so that `Codec` sees only flat fields.
    """

    def __init__(self, name: str, inner: Codec) -> None:
        self._name, self._cls, self._fields = name, inner.cls, inner.fields

    def __get__(self, message: object, owner: type | None = None) -> Any:
        if message is None:
            raise AttributeError(self._name)  # The field has no default.
        inner = object.__new__(self._cls)
        vars(inner).update({name: vars(message)[f"{self._name}.{name}"] for name in self._fields})
        return inner

    def __set__(self, message: object, inner: object) -> None:
        if type(inner) is not self._cls:
            raise MessageError(
                f"{type(message).__name__}.{self._name} is declared {self._cls.__name__} but "
                f"holds {type(inner).__name__}"
            )
        vars(message).update({f"{self._name}.{name}": vars(inner)[name] for name in self._fields})
