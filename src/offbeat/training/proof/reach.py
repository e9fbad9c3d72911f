"""Follow code to every value that it can reach, and check that it cannot change any of them."""

from __future__ import annotations

import inspect
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from functools import partial
from types import (
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import torch
from torch import Tensor, nn

from ...tensors.conv_pool import is_fused
from ...util.torch_private import (
    COMPILED_CALL,
    has_global_module_hooks,
    has_gradient_hooks,
    has_module_hooks,
)
from ...util.used_imports import resolve_imports
from . import known
from .bytecode import Read, Unproved, Use, summarize
from .watch import Watch

_MISSING = object()
"""The value of a name that is not defined. Code that reads it raises an error."""
_UNKNOWN = object()
"""The value of an argument, a local variable or a property, which only a call has."""
_FIELDS = (MemberDescriptorType, type(vars(Read)["name"]))
"""The descriptors of slots and of a named tuple's fields."""
_AUTOCAST_MODULE = "torch.amp.autocast_mode"
_HEAP_TYPE = 1 << 9
"""The flag of a class that is not built into Python."""


class Reach:
    """Visits all that calls of `code` can reach, and raises `Unproved` at anything unknown.

    An expression such as `self.config.width` is followed exactly. Once a value is in a local
    variable, any expression may stand for it. So an attribute of an unknown expression is read from
    every object reached, and a write to one may change every value that the code *holds*.

    Each method takes the `place` of the code that reaches a value, for the error.
    """

    def __init__(self, code: Sequence[object], *, allows_autocast: bool = False) -> None:
        self._allows_autocast = allows_autocast
        self.watch = Watch()
        parameters = code[0].parameters() if code and isinstance(code[0], nn.Module) else ()
        self._trained = {id(p) for p in parameters if p.requires_grad}
        self._visited: dict[object, object] = {}
        self._objects: list[tuple[object, set[str]]] = []
        """The objects reached, each with the attributes that have not been read from it yet."""
        self._attributes: dict[str, str] = {}
        """The attributes that are read from unknown expressions, with their places."""
        self._held: list[object] = []
        self._writes: dict[str, tuple[tuple[type, ...], str]] = {}
        """For each kind of write in the code, the types that it can change, and its place."""
        self._evades_autograd = False

        if has_global_module_hooks():
            raise Unproved("a hook", "all modules")
        self.watch.add(lambda: [has_global_module_hooks()])
        for part in code:
            self._visit(part, "the model" if part is code[0] else "the loss or the penalty")
        self._read_attributes()
        self._check_writes()

    def _is_new(self, value: object, aspect: object = None) -> bool:
        """Return True at the first call with these arguments."""
        key = (id(value), aspect)
        is_new = key not in self._visited
        self._visited[key] = value  # This keeps its id in use.
        return is_new

    def _refuse_alias(self, value: object, place: str) -> None:
        """Fail at a trained parameter outside its layer, where fast paths do not substitute it."""
        if id(value) in self._trained:
            raise Unproved("a parameter that is read from outside its layer", place)

    def _hold(self, value: object, place: str) -> None:
        """Visit a value that the code may pass on or store in a variable."""
        self._held.append(value)
        self._visit(value, place)

    def _visit(self, value: Any, place: str) -> None:
        """Check a value that the code may call, index or compute with."""
        if isinstance(value, str) and value in known.WRITING_KEYWORDS:
            self._note_operation(value, place)
        self.watch.record(value, is_trained=id(value) in self._trained)
        if isinstance(value, known.CONSTANTS) or value is _MISSING or value is _UNKNOWN:
            return
        if not self._is_new(value) or (self._allows_autocast and known.is_autocast(value)):
            return
        if known.is_function(value):
            self._note_operation(getattr(value, "__name__", ""), place)
        elif isinstance(value, Tensor):
            self._visit_tensor(value, place)
        elif type(value) in (tuple, frozenset, torch.Size, list, dict, OrderedDict):
            self._visit_container(value, place)
        elif type(value) is partial:
            for part in (value.func, value.args, value.keywords):
                self._visit(part, place)
        elif isinstance(value, MethodType):
            self._visit_function(value.__func__, value.__self__, place)
        elif isinstance(value, FunctionType):
            self._objects.append((value, set(vars(value))))
            self._visit_function(value, _UNKNOWN, place)
        else:
            self._visit_object(value, place)

    def _note_operation(self, name: str, place: str) -> None:
        self._evades_autograd |= name in known.UNTRACKED
        if name in known.WRITES or known.writes_tensor(name):
            self._writes.setdefault(name, (known.WRITES.get(name, (Tensor,)), place))

    def _visit_tensor(self, tensor: Tensor, place: str) -> None:
        is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.is_leaf
        if not is_plain or tensor.is_inference() or tensor.is_quantized or tensor.is_nested:
            raise Unproved(f"a special {type(tensor).__name__}", place)
        if has_gradient_hooks(tensor):
            raise Unproved("a hook on a tensor", place)
        self.watch.add(lambda: [tensor.requires_grad, has_gradient_hooks(tensor)])
        if id(tensor) not in self._trained:
            self.watch.add_tensor(tensor)

    def _visit_container(self, container: Any, place: str) -> None:
        def contents() -> list[object]:
            return [*container, *(container.values() if isinstance(container, dict) else ())]

        if isinstance(container, list | dict):
            self.watch.add(contents)
        for item in contents():
            self._refuse_alias(item, place)
            self._hold(item, place)

    def _visit_object(self, value: Any, place: str) -> None:
        """Check a layer, or an instance of a class that is written in Python, such as a config."""
        kind = type(value)
        is_named_tuple = isinstance(value, tuple) and hasattr(kind, "_fields")
        is_python = kind.__new__ is object.__new__ and kind.__flags__ & _HEAP_TYPE
        if not (is_python or kind is SimpleNamespace or is_named_tuple):
            name = getattr(value, "__name__", None)
            raise Unproved(f"`{name}`" if name else f"a value of type {kind.__name__}", place)
        self._objects.append((value, _attribute_names(value)))
        if is_named_tuple:
            self._visit(tuple(value), place)
        # Python calls special methods, and a stock layer calls its methods and properties.
        stock = [base for base in kind.__mro__ if known.is_stock(base) and base is not nn.Module]
        for base in kind.__mro__:
            if known.is_stock(base) or base in (object, tuple, SimpleNamespace, Namespace):
                continue
            for name, member in vars(base).items():
                is_special = name.startswith("__") and callable(member) and name != "__new__"
                overrides = any(hasattr(layer, name) for layer in (*stock, nn.Module))
                is_called = isinstance(value, nn.Module) and overrides and callable(member)
                is_called |= is_special or (bool(stock) and isinstance(member, property))
                if is_called and name not in (*known.UNCALLED_METHODS, "forward"):
                    self._visit(self._attribute(value, name, kind.__name__), kind.__name__)
        if isinstance(value, nn.Module):
            self._visit_layer(value, is_stock=bool(stock))

    def _visit_layer(self, layer: nn.Module, *, is_stock: bool) -> None:
        place = type(layer).__name__
        if has_module_hooks(layer):
            raise Unproved("a hook", place)
        if COMPILED_CALL.of(layer) is not None:
            raise Unproved("`compile`", place)

        def forward() -> object:
            return MethodType(type(layer).forward, layer) if is_fused(layer) else layer.forward

        self.watch.add(lambda: [has_module_hooks(layer), forward(), *layer._modules.values()])
        self._visit(forward(), place)
        for name, child in layer._modules.items():
            self.watch.record(name)
            (self._hold if isinstance(layer, known.LAYER_CONTAINERS) else self._visit)(child, place)
        is_indexed = isinstance(layer, nn.ParameterList | nn.ParameterDict)
        for parameter in layer.parameters(recurse=False):
            (self._hold if is_indexed else self._visit)(parameter, place)
        if is_stock:
            self._visit_settings(layer, place)

    def _visit_settings(self, layer: nn.Module, place: str) -> None:
        """Check the attributes that a stock layer reads, such as `p` or `activation`."""
        if getattr(layer, "max_norm", None) is not None:
            raise Unproved("`max_norm`", place)
        if getattr(layer, "inplace", False):
            self._note_operation("inplace", place)
        names = [name for name in vars(layer) if name[0] != "_" or hasattr(type(layer), name)]
        names += layer._buffers
        names += [name for name, p in layer._parameters.items() if id(p) not in self._trained]
        if hasattr(layer, "track_running_stats"):
            names = [name for name in names if not (layer.training and name in known.STATISTICS)]
        names = [name for name in names if name != "forward"]
        self.watch.add(lambda: [getattr(layer, name, _MISSING) for name in names])
        for name in names:
            self._visit(getattr(layer, name), place)

    def _visit_function(self, function: Any, receiver: object, place: str) -> None:
        """Check a function, whose first argument is `receiver` if it is a method."""
        self.watch.record(getattr(function, "__code__", None))
        if type(receiver) in (torch.no_grad, torch.enable_grad):  # They decorate a function.
            self._note_operation(type(receiver).__name__, place)
        elif not isinstance(function, FunctionType):
            raise Unproved(f"a method of {type(receiver).__name__}", place)
        elif self._allows_autocast and function.__globals__.get("__name__") == _AUTOCAST_MODULE:
            self._visit_function(vars(function).get("__wrapped__"), receiver, place)  # Decorated.
        elif known.is_stock(function):
            if function.__name__ not in known.LAYER_METHODS:
                raise Unproved(f"`.{function.__name__}`", place)
            self._visit(receiver, place)
            if isinstance(receiver, nn.Module) and function.__name__.endswith("parameters"):
                self._held += receiver.parameters()
            if isinstance(receiver, nn.Module) and function.__name__.endswith(
                ("modules", "children")
            ):
                self._held += receiver.modules()
        elif self._is_new(function, id(receiver)):
            code = function.__code__
            self.watch.add(lambda: [function.__code__, function.__defaults__])
            self._visit(function.__defaults__, code.co_qualname)
            self._visit(function.__kwdefaults__, code.co_qualname)
            cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
            if receiver is not _UNKNOWN and code.co_argcount:
                cells[code.co_varnames[0]] = CellType(receiver)
            else:
                self._hold(receiver, place)
            resolve_imports(function)
            self._visit_code(code, function, cells)

    def _visit_code(
        self, code: CodeType, function: FunctionType, cells: Mapping[str, CellType]
    ) -> None:
        """Check `function` or code nested in it. `cells` has the variables that outlast a call."""
        summary = summarize(code)
        for step in summary.assignments:
            if step.argument in cells:
                raise Unproved(f"an assignment to `{step.argument}`", step.place)
        for step in summary.writes:
            self._note_operation(step.argument, step.place)
        for step in summary.attributes:
            self._attributes.setdefault(step.argument, step.place)
        for read in summary.reads:
            if read.source == "super":
                self._follow(self._super(read, function, cells), read)
            elif read.source == "global":
                self._follow(self._global(function, read.name), read)
            else:
                self._follow(self._variable(cells, read.name), read)
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                inherited = {name: cells[name] for name in constant.co_freevars if name in cells}
                self._visit_code(constant, function, inherited)
            else:
                self._visit(constant, code.co_qualname)

    def _global(self, function: FunctionType, name: str) -> object:
        names = function.__globals__
        if self._is_new(names, name):
            self.watch.add(lambda: [names.get(name, _MISSING)])
        return names.get(name, function.__builtins__.get(name, _MISSING))

    def _variable(self, cells: Mapping[str, CellType], name: str) -> object:
        if name not in cells:
            return _UNKNOWN

        def contents() -> list[object]:
            try:
                return [cells[name].cell_contents]
            except ValueError:  # The enclosing function has not assigned it.
                return [_MISSING]

        if self._is_new(cells[name]):
            self.watch.add(contents)
        return contents()[0]

    def _super(self, read: Read, function: FunctionType, cells: Mapping[str, CellType]) -> object:
        class_name, _, variable = read.name.partition(", ")
        kind: Any = self._variable(cells, class_name)
        if kind is _UNKNOWN:
            kind = self._global(function, class_name)
        receiver = self._variable(cells, variable)
        if not (isinstance(kind, type) and isinstance(receiver, kind)):
            raise Unproved("`super` of another object", read.place)
        return super(kind, receiver)

    def _follow(self, value: object, read: Read) -> None:
        """Check the expression `read`, whose first name has this value."""
        self._refuse_alias(value, read.place)
        attributes = list(read.attributes)
        plain = (Tensor, list, dict, tuple, *known.CONSTANTS)
        while attributes and value is not _UNKNOWN and not isinstance(value, plain):
            if value is _MISSING:
                return
            value = self._attribute(value, attributes.pop(0), read.place)
        for name in attributes:
            self._attributes.setdefault(name, read.place)
        if attributes:
            is_held = attributes[0] not in known.DESCRIPTIONS
        else:
            is_held = read.use is Use.HELD or (
                read.use is Use.INDEXED and isinstance(value, Tensor)
            )
        (self._hold if is_held else self._visit)(value, read.place)

    def _attribute(self, owner: Any, name: str, place: str) -> object:
        """Return an attribute and watch it, without running any of the user's code."""
        receiver = owner
        if issubclass(type(owner), super):
            receiver = owner.__self__
            bases = type(receiver).__mro__
            later = bases[bases.index(owner.__thisclass__) + 1 :]
            member = next((vars(base)[name] for base in later if name in vars(base)), _MISSING)
        else:
            member = inspect.getattr_static(owner, name, _MISSING)
        self._refuse_alias(member, place)
        if name in (*known.STATISTICS, "_buffers") and hasattr(
            type(receiver), "reset_running_stats"
        ):
            raise Unproved(f"`.{name}`", place)
        kind = type(receiver)
        fallback = getattr(kind, "__getattr__", nn.Module.__getattr__)
        is_computed = member is _MISSING and fallback is not nn.Module.__getattr__
        is_computed |= isinstance(kind.__getattribute__, FunctionType)
        is_computed |= member is _MISSING and kind is ModuleType and "__getattr__" in vars(owner)
        if isinstance(member, property) and not isinstance(owner, type):
            self.watch.add(lambda: [getattr(kind, name, _MISSING)])
            self._visit_function(member.fget, receiver, place)
            return _UNKNOWN
        is_bound = isinstance(member, FunctionType | staticmethod | classmethod)
        is_descriptor = hasattr(type(member), "__get__") and kind is not ModuleType
        if is_computed or (is_descriptor and not (is_bound or isinstance(member, _FIELDS))):
            raise Unproved(f"`.{name}` of {getattr(owner, '__name__', kind.__name__)}", place)
        value = getattr(owner, name, _MISSING)
        if id(value) not in self._trained and self._is_new(owner, name):
            self.watch.add(lambda: [getattr(owner, name, _MISSING)])
        return value

    def _read_attributes(self) -> None:
        """Read each attribute of an unknown expression from every object, until nothing is new."""
        found: set[str] = set()
        is_complete = False
        while not is_complete:
            is_complete = True
            for owner, unread in list(self._objects):
                for name in sorted(unread & self._attributes.keys()):
                    is_complete = False
                    unread.remove(name)
                    found.add(name)
                    place = self._attributes[name]
                    self._hold(self._attribute(owner, name, place), place)
        for name, place in self._attributes.items():
            if known.is_attribute(name):
                self._note_operation(name, place)
            elif name not in found or name.startswith("__") or hasattr(Tensor, name):
                raise Unproved(f"`.{name}`", place)

    def _check_writes(self) -> None:
        for value in self._held:
            if id(value) in self._trained and not self._evades_autograd:
                continue
            if isinstance(value, nn.Module) and not isinstance(value, known.LAYER_CONTAINERS):
                continue
            for name, (types, place) in self._writes.items():
                if isinstance(value, types):
                    stored = type(value).__name__
                    raise Unproved(f"`{name}`, which could change a stored {stored},", place)


def _attribute_names(owner: object) -> set[str]:
    """Return an object's attributes, without PyTorch's methods that `known` lists by name."""
    names = set(dir(owner))
    if isinstance(owner, nn.Module):
        for name in (*known.CONVERSIONS, *known.WRITES):
            method = getattr(type(owner), name, None)
            is_write = name in known.WRITES
            is_covered = isinstance(owner, known.LAYER_CONTAINERS) or not is_write
            if is_covered and isinstance(method, FunctionType) and known.is_stock(method):
                names.remove(name)
    return names
