"""Find and undo what a block of code changes in a model and its loss."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial
from itertools import chain
from operator import is_
from types import MethodType, SimpleNamespace
from typing import Any, override

import numpy as np
from torch import Tensor, nn

from ..tensors.batch_norm import is_batch_norm
from .packing import ATOMS, Changes, Key, is_storable
from .places import (
    ARRAY,
    COLLECTIONS,
    GENERATORS,
    ITEMS,
    SMALL_BYTES,
    Contents,
    Elements,
    Entries,
    Place,
    Slots,
    is_dense,
)

MODEL = "model"
"""The name of the root that is the model."""
MAX_BYTES = 64 << 20
"""A larger tensor or array is taken for data, and is not copied."""
MAX_ITEMS = 10_000
"""The same for the items of a longer container. The container itself is still watched."""
HOOKS = [name for name in vars(nn.Module()) if name.endswith("_hooks") or "_hooks_" in name]
_SHARED_PACKAGES = {*sys.stdlib_module_names, "torch", "numpy", "offbeat"} - {"__main__"}
_PLAIN_BASES = {"object", "ABC", "Generic", "Protocol"}


class Baseline:
    """What some objects hold now: their attributes, containers, generators and tensors.

    Each object has a *path* from one of the `roots`, such as "model.encoder.history". Another
    instance of the same model has the same paths. Trainable parameters and batch norm statistics
    are not state, and weights are never copied.
    """

    def __init__(self, roots: Mapping[str, object]) -> None:
        self.objects: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        """The path of each object, by its id."""
        self._containers: dict[str, Place] = {}
        self._views: list[Collection[Any]] = []
        """Live views of the contents of `_containers`, to check all of them at once."""
        self._others: dict[str, Place] = {}
        self._uncopied: dict[str, int] = {}
        """The version of each tensor that is too large to copy."""
        self._hooks: list[dict[int, Any]] = []
        for root in roots.items():
            self._walk(*root)
        self._places = self._containers | self._others
        self._hook_count = sum(map(len, self._hooks))
        self._note_contents()

    def watch(self, places: Mapping[str, Place]) -> None:
        """Add places that belong to no object, such as a `Binding`, by their paths."""
        self._others |= places
        self._places |= places
        self.objects |= dict.fromkeys(places)

    def place(self, path: str) -> Place:
        return self._places[path]

    def _note_contents(self) -> None:
        self._lengths = list(map(len, self._views))
        self._items = list(chain.from_iterable(self._views))

    def changes(self) -> Changes:
        """Return what differs from the baseline."""
        places = self._others if self._are_containers_unchanged() else self._places
        changes = {
            (path, key): value
            for path, place in places.items()
            for key, value in place.changes().items()
        }
        return self._without_hook_flags(self._without_problem_type(changes))

    def put(self, changes: Changes) -> None:
        """Apply changes, except those of objects that these roots do not reach."""
        for (path, key), value in changes.items():
            if path in self._places:
                self._places[path].put(key, value)

    def restore(self, keys: Iterable[Key]) -> None:
        for path, key in keys:
            self._places[path].restore(key)

    def undo(self) -> Changes:
        """Return to the baseline, and return what had changed."""
        changes = self.changes()
        self.restore(changes)
        if not self._lengths:
            self._note_contents()
        return changes

    def written_uncopied(self) -> list[str]:
        """Return the paths of the large tensors that were written to since the last call."""
        written = [p for p, old in self._uncopied.items() if self.objects[p]._version != old]
        self._uncopied |= {path: self.objects[path]._version for path in written}
        return written

    def _are_containers_unchanged(self) -> bool:
        if list(map(len, self._views)) != self._lengths:
            return False
        return all(map(is_, chain.from_iterable(self._views), self._items))

    def _without_problem_type(self, changes: Changes) -> Changes:
        """Make the kind of loss that a transformers model infers once part of the baseline."""
        for path, key in list(changes):
            place = self._places[path]
            is_type = key == "problem_type" and is_transformers_config(self.objects[path])
            if is_type and isinstance(place, Entries) and place.kept.get(key) is None:
                place.keep(key, changes.pop((path, key)))
                self._lengths = []
        return changes

    def _without_hook_flags(self, changes: Changes) -> Changes:
        """Make the flags and handles of newly registered hooks part of the baseline.

        A model may register hooks in its first pass, as those of Hugging Face do. Hooks stay with
        their instance, so its record of having registered them must stay too.
        """
        count = sum(map(len, self._hooks))
        if count == self._hook_count:
            return changes
        self._hook_count = count
        self._lengths = []  # They no longer describe the baseline, until `undo` has returned to it.
        for (path, key), value in list(changes.items()):
            place = self._places[path]
            is_flag = isinstance(value, bool) or not is_storable(value, self.paths)
            if is_flag and isinstance(place, Entries | Contents):
                place.keep(key, changes.pop((path, key)))
        return changes

    def _walk(self, path: str, root: object) -> None:
        pending: deque[tuple[str, Any]] = deque([(path, root)])
        while pending:
            path, value = pending.popleft()
            if type(value) not in ATOMS and id(value) not in self.paths:
                self._name(path, value)
                pending += [(path + step, part) for step, part in self._visit(path, value)]

    def _name(self, path: str, value: object) -> None:
        self.paths[id(value)] = path
        self.objects[path] = value

    def _visit(self, path: str, value: Any) -> list[tuple[str, Any]]:
        """Watch an object. Return what it refers to, each with the step that extends its path."""
        if isinstance(value, nn.Module):
            return self._visit_module(path, value)
        if isinstance(value, dict):
            self._watch_entries(path, value)
            return _items_of(value)
        if isinstance(value, COLLECTIONS):
            self._containers[path] = Contents(value, ITEMS)
            self._views.append(value)
        if isinstance(value, list | deque | tuple):
            return _items_of(value)
        if isinstance(value, MethodType):
            return [(".__self__", value.__self__)]
        if isinstance(value, partial):
            return [(".func", value.func), (".args", value.args), (".keywords", value.keywords)]
        if isinstance(value, Tensor):
            self._watch_tensor(path, value, is_weight=isinstance(value, nn.Parameter))
        elif type(value) is np.ndarray and value.nbytes <= MAX_BYTES:
            self._others[path] = Contents(value, ARRAY)
        elif type(value) in GENERATORS:
            self._others[path] = Contents(value, GENERATORS[type(value)])
        elif _has_plain_attributes(type(value)):
            return self._visit_attributes(path, value)
        return []

    def _visit_attributes(self, path: str, owner: Any) -> list[tuple[str, Any]]:
        if hasattr(owner, "__dict__"):
            place = self._watch_entries(path, vars(owner))
        elif hasattr(owner, "__slots__"):
            place = self._others[path] = Slots(owner)
        else:
            return []
        return [(f".{name}", value) for name, value in place.kept.items() if name not in HOOKS]

    def _visit_module(self, path: str, module: nn.Module) -> list[tuple[str, Any]]:
        tensors = chain(module.named_parameters(recurse=False), module.named_buffers(recurse=False))
        for name, tensor in tensors:
            if id(tensor) not in self.paths:
                self._name(f"{path}.{name}", tensor)
                self._watch_member(f"{path}.{name}", tensor, module)
        hooks = [vars(module)[name] for name in HOOKS if vars(module).get(name) is not None]
        self._hooks += hooks
        functions = [function for each in hooks for function in each.values()]
        children = [(f".{name}", child) for name, child in module.named_children()]
        return children + self._visit_attributes(path, module) + _items_of(functions, ".hooks")

    def _watch_member(self, path: str, tensor: Tensor, module: nn.Module) -> None:
        is_in_model = path.partition(".")[0] == MODEL
        is_parameter = isinstance(tensor, nn.Parameter)
        if not (is_batch_norm(module) or (is_in_model and is_parameter)):
            self._watch_tensor(path, tensor, is_weight=is_in_model or is_parameter)

    def _watch_entries(self, path: str, entries: dict[Any, Any]) -> Entries:
        place = self._containers[path] = Entries(entries)
        self._views += [entries.keys(), entries.values()]
        return place

    def _watch_tensor(self, path: str, tensor: Tensor, *, is_weight: bool) -> None:
        if not is_dense(tensor) or tensor.requires_grad:
            return
        if tensor.is_quantized or tensor.nbytes > (SMALL_BYTES if is_weight else MAX_BYTES):
            self._uncopied[path] = tensor._version
        else:
            self._others[path] = Elements(tensor)


class BaselineWithHooks(Baseline):
    """Also watches which hooks each module has."""

    @staticmethod
    def holds_hooks(path: str) -> bool:
        return path.rpartition(".")[2] in HOOKS

    @override
    def _without_hook_flags(self, changes: Changes) -> Changes:
        return changes

    @override
    def _visit_module(self, path: str, module: nn.Module) -> list[tuple[str, Any]]:
        for name in HOOKS:
            if isinstance(hooks := vars(module).get(name), dict):
                self._name(f"{path}.{name}", hooks)
                self._watch_entries(f"{path}.{name}", hooks)
        return super()._visit_module(path, module)


def is_transformers_config(value: object) -> bool:
    modules = (base.__module__ for base in type(value).__mro__)
    return "transformers.configuration_utils" in modules


def _items_of(container: Any, prefix: str = "") -> list[tuple[str, Any]]:
    if len(container) > MAX_ITEMS:
        return []
    if not isinstance(container, dict):
        return [(f"{prefix}[{index}]", item) for index, item in enumerate(container)]
    # The text of another key may have an address, which differs between instances.
    return [
        (f"[{key!r}]" if type(key) in ATOMS else f"[#{index}]", item)
        for index, (key, item) in enumerate(container.items())
    ]


@cache
def _has_plain_attributes(cls: type) -> bool:
    """Return False for what workers share, such as a function, a logger, a thread or a dataset."""
    return issubclass(cls, SimpleNamespace | Namespace) or not any(
        base.__module__.partition(".")[0] in _SHARED_PACKAGES
        for base in cls.__mro__
        if base.__name__ not in _PLAIN_BASES
    )
