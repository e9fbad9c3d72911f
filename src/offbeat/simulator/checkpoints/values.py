"""Copy and serialize the simulator's objects, keeping their references to each other.

`pickle` supplies only the graph traversal. It never imports anything: classes and their fields
come from `schema`, and tensors are stored by `encode`. Tensors, arrays and bytes are the *leaves*
of the graph, which refers to them by index.
"""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Callable, Mapping
from functools import cache
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from ...core.messages import _BY_KIND, _BY_TYPE, SHARED_SIZE
from ...core.suspensions import Gradient
from ...encoding import EncodingError, decode, encode_spooled
from ...migrations.checkpoints import SIMULATOR, as_fields, current_reference
from ...tensors.parameters import ALIGNMENT, SparseVector
from ...util.arguments import quoted
from ...util.files import Content
from .schema import CLASSES, FIELDS, fields_of, set_fields

Reference = tuple[Any, ...]
_PLAIN_TYPES = frozenset({type(None), bool, int, float, str, tuple, dict, set})


def copy_input(value: Any) -> Any:
    """Return a copy of a task's input that the task cannot change."""
    kind = type(value)
    if isinstance(value, Tensor):
        return _copy_with_placement(value, *_placement(value))
    if kind is tuple or kind is list:
        return kind(map(copy_input, value))
    if kind is Gradient:
        return Gradient(copy_input(value._values), value.versions, value.loss)
    if kind is SparseVector:
        indices, values = copy_input(value.indices), copy_input(value.values)
        return SparseVector(size=value.size, indices=indices, values=values)
    if kind in _BY_TYPE and SHARED_SIZE not in vars(value):  # No task changes a frozen message.
        return _BY_TYPE[kind].copy(value, copy_input)
    return value


def _placement(x: Tensor) -> tuple[tuple[int, ...], int]:
    """Return the strides and the alignment of `x`, which affect how a matrix product rounds."""
    dense = torch.empty_like(x, device="meta")
    return dense.stride(), x.data_ptr() % ALIGNMENT // x.element_size()


def _copy_with_placement(x: Tensor, strides: tuple[int, ...], offset: int) -> Tensor:
    """Return a copy of `x` with the given strides and offset from an aligned address."""
    return x.new_empty(x.numel() + offset).as_strided(x.shape, strides, offset).copy_(x.detach())


def dumps(value: Any, refer: Callable[[Any], Reference | None] = lambda _: None) -> Content:
    """Serialize `value`, which may contain messages, tensors and instances of `CLASSES`.

    Args:
        refer: returns a reference, such as `("node", 3)`, for an object that `loads` should look
            up instead of creating, and None for any other.

    Raises:
        EncodingError: if it contains anything else.
    """
    names = {cls: name for name, cls in CLASSES.items()}
    leaves: dict[int, tuple[int, Any]] = {}  # id(leaf) -> (index, leaf)

    def identify(item: Any) -> Reference | None:
        if type(item) in _PLAIN_TYPES:
            return None
        if (reference := refer(item)) is not None:
            return reference
        if isinstance(item, Tensor | np.ndarray | np.generic | bytes):
            return "leaf", leaves.setdefault(id(item), (len(leaves), item))[0]
        if isinstance(item, type) and item in _BY_TYPE:
            return "message", _BY_TYPE[item].name
        if isinstance(item, type) and item in names:
            return "class", names[item]
        if isinstance(item, type | FunctionType | BuiltinFunctionType | MethodType):
            raise EncodingError(
                f"the simulator's state includes {quoted(item)}, which cannot be saved"
            )
        return None

    class Pickler(pickle.Pickler):
        def persistent_id(self, obj: Any) -> Reference | None:
            return identify(obj)

        def reducer_override(self, obj: object) -> Any:
            if type(obj) not in FIELDS:
                return NotImplemented
            return cast(Any, copyreg).__newobj__, (type(obj),), fields_of(obj)

    try:
        Pickler(graph := io.BytesIO(), protocol=4).dump(value)
    except (TypeError, pickle.PicklingError) as error:
        raise EncodingError(f"the simulator's state cannot be saved: {error}") from error
    stored_leaves = [
        (x, _placement(x) if isinstance(x, Tensor) else None) for _, x in leaves.values()
    ]
    return encode_spooled({"graph": graph.getvalue(), "leaves": stored_leaves})


def loads(
    data: bytes,
    version: int,
    device: torch.device,
    resolvers: Mapping[str, Callable[..., Any]] = {},
) -> Any:
    """Invert `dumps`. `resolvers` are chosen by the first item of a reference, and get the rest."""
    stored = decode(data, device=device)
    leaves = [
        x if placement is None else _copy_with_placement(x, *placement)
        for x, placement in stored.pop("leaves")
    ]
    all_resolvers: dict[str, Callable[..., Any]] = {
        "leaf": leaves.__getitem__,
        "message": {codec.name: codec.cls for codec in _BY_KIND.values()}.__getitem__,
        "class": lambda name: _loading_subclass(name, version),
        **resolvers,
    }

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, pid: Any) -> Any:
            reference = current_reference(pid, version)
            return reference and all_resolvers[reference[0]](*reference[1:])

        def find_class(self, module_name: str, global_name: str) -> Any:
            raise EncodingError(f"invalid simulator state: it names {module_name}.{global_name}")

    return Unpickler(io.BytesIO(stored["graph"])).load()


@cache
def _loading_subclass(name: str, version: int) -> type:
    """Return a subclass of `CLASSES[name]` whose instances leave it once they have a state.

    This lets `set_fields` map stored names to attributes, without a `__setstate__` on the class.
    """
    cls = CLASSES[name]

    def set_state(instance: object, state: Any) -> None:
        fields = as_fields(state, list(FIELDS[cls]))
        SIMULATOR.upgrade(version, name, fields)
        object.__setattr__(instance, "__class__", cls)
        set_fields(instance, fields)

    members = {"__slots__": (), "__setstate__": set_state}
    return type(cls.__name__, (cls,), members) if cls in FIELDS else cls
