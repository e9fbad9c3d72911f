"""Follow the names that the observed code reads to every value that it can reach."""

from __future__ import annotations

import gc
import inspect
import logging
import sys
import threading
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from contextvars import ContextVar
from enum import Enum
from functools import partial
from itertools import chain
from operator import attrgetter
from types import (
    CellType,
    CodeType,
    EllipsisType,
    FunctionType,
    MethodType,
    ModuleType,
    NoneType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ...problems import Problem, Samples
from ...tensors.pending_conv import Usage
from ...util.torch_private import (
    GRADIENT_HOOKS,
    has_gradient_hooks,
    has_module_hooks,
)
from ..running_statistics import STATISTICS, layers_in_training
from .calls import CACHE, is_compiled_class, is_trusted
from .trace import Trace, label

CONSTANTS: tuple[type, ...] = (
    *(NoneType, EllipsisType, bool, int, float, complex, str, bytes, range, slice, Enum, CodeType),
    *(np.number, np.bool_, torch.dtype, torch.device, torch.memory_format, torch.finfo, torch.Size),
)
"""The types whose values cannot change."""
MAX_OBJECTS = 200_000
MAX_ARRAY_BYTES = 1 << 20
"""An array has no version, so all of it is compared."""
COMPARED_BYTES = 16 << 10
"""How much of each tensor is compared, since its version misses a write through `.data`."""
_IGNORED = (logging.Logger, Usage)
_TRANSPARENT = (
    *(object, dict, list, tuple, set, frozenset, deque, OrderedDict, defaultdict, SimpleNamespace),
    *(CellType, FunctionType, MethodType, partial, property, staticmethod, classmethod),
)
"""The compiled types whose instances hold nothing but references to other objects."""
_PARAMETER_HOLDERS = ("_parameters", "_flat_weights", "_flat_weight_refs")
tensor_state = attrgetter("requires_grad", "grad", GRADIENT_HOOKS.name)

Parts = Iterable[tuple[object, str]]
"""Objects, each with a name for messages."""


class Visit(NamedTuple):
    value: object
    name: str
    parts: int


class Reach:
    """Visits all that the code of a trace can reach, and lists where a change would show.

    It keeps those objects alive.

    Raises:
        ValueError: if the code can reach a value that cannot be watched, such as an iterator.
    """

    def __init__(self, model: nn.Module, roots: Iterable[object], trace: Trace) -> None:
        self.limit: str | None = None
        self.memory: dict[int, str] = {}
        """The name of each lasting tensor, by its address."""
        self.statistics = {
            address(buffer): f"{type(layer).__name__}.{name}"
            for layer in layers_in_training(model)
            for name, buffer in layer.named_buffers(recurse=False)
            if name in STATISTICS
        }
        """The same for the running statistics, which training updates and must not use."""
        self.signature: list[object] = []
        """Describes each value that was visited, but not the contents of tensors and arrays."""
        self._trace = trace
        self._computes_names = any(name == "getattr" for _, name in trace.globals)
        self._trained = {id(p) for p in model.parameters() if p.requires_grad}
        self._owners = {id(vars(m).get(n)) for m in model.modules() for n in _PARAMETER_HOLDERS}
        self.visited: list[Visit] = []
        self._seen: dict[int, int] = {}
        """The position of each object's first visit, by its id."""
        self.containers: list[Collection[Any]] = []
        self.views: list[Collection[Any]] = []
        """The live contents of those `containers` that are not empty."""
        self.holders: list[object] = []
        """Other objects, whose references the garbage collector knows."""
        self.namespaces: list[dict[Any, Any]] = []
        self.keys: list[Any] = []
        """For each of `namespaces`, the one entry that is watched."""
        self.instances: list[object] = []
        self.classes: list[type] = []
        self.variables: list[ContextVar[Any]] = []
        self.tensors: list[Tensor] = []
        self.constants: list[Tensor] = []
        self.bytes = defaultdict[torch.device, list[Tensor]](list)
        self.arrays: list[Any] = []
        self.unstarted: list[Any] = []
        self._walk([*((root, type(root).__name__) for root in (model, *roots)), *self._globals()])

    def _globals(self) -> Iterator[tuple[object, str]]:
        trace = self._trace
        modules = {*trace.imports, *(name.partition(".")[0] for name in trace.imports)}
        is_looking_up = bool({"modules", "import_module"} & trace.attributes)
        for (_, name), namespace in trace.globals.items():
            yield from self._entries(namespace, [name])
            if name == "__name__":  # As in `sys.modules[__name__]`.
                modules.add(namespace[name])
        modules |= trace.attributes if is_looking_up else set()
        yield from ((sys.modules[name], name) for name in sorted(modules) if name in sys.modules)

    def _walk(self, pending: list[tuple[object, str]]) -> None:
        while pending:
            value, name = pending.pop()
            kind = type(value)
            parts: list[tuple[object, str]] = []
            if issubclass(kind, CONSTANTS):
                self.signature.append((kind, value))
            elif id(value) in self._seen:
                self.signature.append(self._seen[id(value)])
            elif not issubclass(kind, _IGNORED):
                self._seen[id(value)] = len(self.visited)
                parts += self._parts(value, name)
                self.signature.append((kind.__qualname__, len(parts)))
                is_owner = id(value) in self._owners or issubclass(kind, weakref.ref)
                if not is_owner and any(id(part) in self._trained for part, _ in parts):
                    self.limit = f"a parameter that is kept outside its layer in {name}"
            pending += parts
            self.visited.append(Visit(value, name, len(parts)))
            if len(self.visited) > MAX_OBJECTS:
                raise ValueError(f"the code can reach too many objects, such as {name}")

    def _parts(self, value: Any, name: str) -> Parts:
        """Watch one object, and return what it leads to."""
        kind = type(value)
        if issubclass(kind, Tensor):
            return self._parts_of_tensor(value, name)
        if issubclass(kind, ModuleType):
            return self._parts_of_package(value)
        if issubclass(kind, type):
            return self._parts_of_class(value)
        if kind is FunctionType:
            return self._parts_of_function(value, name)
        if kind is CACHE:  # New entries are no change.
            referents = gc.get_referents(value)
            entries = (self._entries(each, [*each]) for each in referents if type(each) is dict)
            return chain(*entries, ((each, name) for each in referents if type(each) is not dict))
        if kind is ContextVar:
            self.variables.append(value)
            return [(value.get(None), name)]
        if issubclass(kind, weakref.ref):
            return [(value(), name)]
        if kind in weakref.ProxyTypes or kind.__module__.startswith("torch.jit"):
            raise ValueError(f"{name} is a {kind.__name__}")
        if hasattr(kind, "__buffer__"):
            self._watch_array(value, name)
            return ()
        if inspect.isgenerator(value) and inspect.getgeneratorstate(value) == "GEN_CREATED":
            self.unstarted.append(value)  # A `contextmanager` that decorates a function has one.
        elif hasattr(kind, "__next__"):
            raise ValueError(f"{name} is an iterator")
        return self._parts_of_object(value, name)

    def _parts_of_object(self, value: Any, name: str) -> Iterator[tuple[object, str]]:
        kind = type(value)
        if issubclass(kind, threading.local):
            self.limit = f"{name}, which is local to a thread"
        if issubclass(kind, nn.Module) and has_module_hooks(value):
            self.limit = f"a hook in {kind.__name__}"
        compiled = next(filter(is_compiled_class, kind.__mro__))
        if compiled not in _TRANSPARENT:
            self.signature.append(_Identity(value))
        is_container = issubclass(kind, dict | list | deque | set)
        if is_container:
            yield from self._contents(value, name)
        if kind.__dictoffset__ and hasattr(value, "__dict__"):
            yield from self._attributes(value)
        if not is_compiled_class(kind):
            yield kind, name
        has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
        if has_slots or not (is_container or compiled in (object, SimpleNamespace)):
            self.holders.append(value)
            yield from ((part, name) for part in gc.get_referents(value))

    def _contents(self, container: Any, name: str) -> Parts:
        self.containers.append(container)
        if not container:
            return ()
        if not isinstance(container, dict):
            self.views.append(container)
            return [(item, name) for item in container]
        base: Any = OrderedDict if isinstance(container, OrderedDict) else dict
        self.views += [base.keys(container), base.values(container)]
        named = [(part, key if type(key) is str else name) for key, part in base.items(container)]
        return [*((key, name) for key in base.keys(container)), *named]

    def _attributes(self, owner: object) -> Parts:
        """Watch the attributes that the code can read. A config may also hold what it logs."""
        kind, own, trace = type(owner), vars(owner), self._trace
        self.instances.append(owner)
        is_layer = isinstance(owner, nn.Module)
        bases = set(kind.__mro__) - {object, SimpleNamespace, nn.Module}
        is_read_by_name = not (
            label(owner) in trace.inspected
            or {"__dict__", "__reduce_ex__"} & trace.attributes
            or any(map(_reads_attributes, bases))
        )
        if not is_layer and (is_read_by_name or isinstance(owner, Problem | Samples)):
            parts = self._entries(own, sorted(trace.attributes))
        else:
            self._contents(own, "")
            parts = [
                (part, key)
                for key, part in own.items()
                if not is_read_by_name or key in trace.attributes or key in _LAYER_ATTRIBUTES
            ]
        self.signature.append([key for _, key in parts])
        return [(part, f"{kind.__name__}.{key}") for part, key in parts]

    def _entries(self, namespace: dict[Any, Any], keys: list[Any]) -> list[tuple[object, str]]:
        self.namespaces += [namespace] * len(keys)
        self.keys += keys
        return [(namespace[key], str(key)) for key in keys if key in namespace]

    def _parts_of_package(self, module: ModuleType) -> Parts:
        namespace, name = vars(module), label(module)
        self.signature.append(name)
        parts = self._entries(namespace, sorted(self._trace.attributes & namespace.keys()))
        if is_trusted(name):  # Only notice a replaced function.
            return [part for part in parts if type(part[0]) in (ModuleType, FunctionType)]
        if name in self._trace.inspected:  # The name for `getattr` may be computed.
            self._contents(namespace, name)
        return parts

    def _parts_of_class(self, kind: type) -> Parts:
        self.signature.append((kind.__module__, kind.__qualname__))
        if is_compiled_class(kind):
            return ()
        if is_trusted(kind.__module__):  # Only notice a replaced `forward`.
            [namespace] = gc.get_referents(vars(kind))
            members = self._entries(namespace, ["forward"])
        else:
            self.classes.append(kind)
            members = [
                (member, f"{kind.__name__}.{name}") for name, member in self.members_of(kind)
            ]
        return [*members, *((base, kind.__name__) for base in kind.__bases__)]

    def members_of(self, kind: type) -> list[tuple[str, object]]:
        """Return a class's methods, and those of its other attributes that the code can read."""
        return [
            (name, member)
            for name, member in vars(kind).items()
            if (type(member) is FunctionType and not name.startswith("__annotate"))
            or (not name.startswith(("__", "_abc_")) and self._can_read(name, member))
        ]

    def _can_read(self, name: str, member: object) -> bool:
        is_descriptor = hasattr(type(member), "__get__")
        return is_descriptor or self._computes_names or name in self._trace.attributes

    def _parts_of_function(self, function: FunctionType, name: str) -> Parts:
        code = function.__code__
        self.signature.append(code)
        if "get_compiler_config" in vars(function) and code in self._trace.codes:
            raise ValueError(f"{name} is compiled")
        if code not in self._trace.codes:
            return [(vars(function), name)] if vars(function) else ()
        self.holders.append(function)
        parts = vars(function), function.__defaults__, function.__kwdefaults__
        cells = zip(function.__closure__ or (), code.co_freevars, strict=True)
        return [*((part, name) for part in parts), *cells]

    def _parts_of_tensor(self, tensor: Tensor, name: str) -> Parts:
        if not tensor.is_leaf:
            raise ValueError(f"{name} keeps a tensor that was computed with autograd")
        is_plain = type(tensor) in (Tensor, nn.Parameter)
        if not is_plain or tensor.is_inference() or tensor.is_quantized or tensor.is_nested:
            raise ValueError(f"{name} is a special {type(tensor).__name__}")
        if has_gradient_hooks(tensor):
            self.limit = f"a hook on {name}"
        is_trained, memory = id(tensor) in self._trained, address(tensor)
        if is_trained and not self._trace.attributes.isdisjoint(vars(tensor)):
            self.limit = f"an attribute of the parameter {name}"  # Batching replaces that.
        self.signature.append(
            (tensor.shape, tensor.dtype, tensor.device, tensor.layout, is_trained)
        )
        self.tensors.append(tensor)
        if memory:
            self.memory[memory] = name
        if not (is_trained or memory in self.statistics):
            self.constants.append(tensor)
            if memory:
                self.bytes[tensor.device].append(_first_bytes(tensor))
        return [(part, name) for part in (vars(tensor) or None, *tensor_state(tensor))]

    def _watch_array(self, value: Any, name: str) -> None:
        array = np.asarray(value)
        if array.nbytes > MAX_ARRAY_BYTES or array.dtype.hasobject:
            raise ValueError(f"{name} is an array that is too large to watch")
        self.signature.append((array.shape, str(array.dtype)))
        self.arrays.append(value)  # A view would keep it from being resized.


class _Identity:
    """Stands for a compiled object in a signature, since it may have state that cannot be seen."""

    def __init__(self, value: object) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.value is self.value

    __hash__ = object.__hash__


_LAYER_ATTRIBUTES = {*dir(nn.Module())}
"""What PyTorch reads from every layer."""


def address(tensor: Tensor) -> int:
    """Return where a tensor's storage begins, or 0 if it has none."""
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_dense else 0


def _first_bytes(tensor: Tensor) -> Tensor:
    storage = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
    start = int(tensor.storage_offset()) * tensor.itemsize
    return storage[start : start + min(tensor.nbytes, COMPARED_BYTES)]


def _reads_attributes(base: type) -> bool:
    """Return whether a class has code that reads attributes, and that a trace does not list."""
    has_lookup = "__getattr__" in vars(base) or "__getattribute__" in vars(base)
    return has_lookup or is_compiled_class(base) or is_trusted(base.__module__)
