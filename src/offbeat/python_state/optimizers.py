"""Save and restore what an optimizer class of the user's keeps, such as an inner optimizer."""

from __future__ import annotations

import itertools
import operator
from argparse import Namespace
from collections.abc import Iterator
from io import IOBase
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..optim.combined import Combined
from ..optim.delayed import Delayed
from ..util.errors import CaptureError
from ..util.fields import is_built_in
from .baseline import Baseline, _has_plain_attributes
from .packing import Changes, Packed, _is_record, pack, storage_problem, unpack


class OptimizerAttributes(Baseline):
    """All that new optimizers of the user's reach, apart from modules and the trained parameters.

    A resumed run builds its optimizers from trained parameters, so whatever they derived from the
    initial ones would differ. Tensors and floats are therefore saved even if they are unchanged.
    """

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self._optimizers = optimizers
        self._packages = {_package_of(each) for each in optimizers}
        self._trained = {id(p) for each in optimizers for p in _parameters_of(each)}
        self._stepped = set(self._trained)
        """Also the parameters of inner optimizers. Any other parameter is a model's."""
        names = [type(each).__name__ for each in optimizers]
        roots = [f"{name}#{k}" if k else name for k, name in enumerate(names)]
        super().__init__(dict(zip(roots, optimizers, strict=True)))

    def save(self) -> Packed | None:
        """Return a copy of the state, or None if only a `state_dict` of the user's can save it.

        Raises:
            CaptureError: if training has changed something that cannot be stored.
        """
        packed = pack(self._floats() | self.changes(), self.paths)
        problem = storage_problem(packed)
        if problem is None:
            return packed
        if all(type(each).state_dict is not Optimizer.state_dict for each in self._optimizers):
            return None
        raise CaptureError(
            f"{problem.partition(';')[0]}; keep only numbers, tensors and containers of them, or "
            "give the optimizer a state_dict and a load_state_dict that cover it"
        )

    def load(self, packed: Packed) -> None:
        self.undo()  # `load_state_dict` replaces the groups, which an inner optimizer may share.
        self.put(unpack(packed, self.objects))

    def _floats(self) -> Changes:
        floats: Changes = {}
        for path, place in self._containers.items():
            for key, value in getattr(place, "kept", {}).items():
                if type(value) is float:
                    floats[path, key] = value
            items = self.objects[path]
            if isinstance(items, list) and float in map(type, items):
                floats[path, None] = list(items)
        return floats

    def _visit(self, path: str, value: Any) -> list[tuple[str, Any]]:
        if isinstance(value, Optimizer):
            parameters = _parameters_of(value)
            self._stepped.update(map(id, parameters))
            for parameter in parameters:  # The walk may have passed an inner optimizer's.
                if id(parameter) in self.paths:
                    self._watch_values(self.paths[id(parameter)], parameter)
        if isinstance(value, Tensor):
            self._watch_values(path, value)
        if isinstance(value, Optimizer | LRScheduler) or id(value) in self._trained:
            return self._visit_attributes(path, value)
        if isinstance(value, Iterator) and not isinstance(value, IOBase):
            self._others[path] = _Position(value)
            del self.paths[id(value)]  # Otherwise, `pack` would store it as its path.
        if isinstance(value, Tensor | nn.Module) or self._is_of_other_library(value):
            return []
        return super()._visit(path, value)

    def _watch_values(self, path: str, tensor: Tensor) -> None:
        is_of_model = isinstance(tensor, nn.Parameter) and id(tensor) not in self._stepped
        if not is_of_model and id(tensor) not in self._trained:
            self._others[path] = _Values(tensor)

    def _is_of_other_library(self, value: object) -> bool:
        """Return whether it is an object such as a progress bar or a tracker's client."""
        is_own = _is_record(type(value)) or _package_of(value) in self._packages
        return _has_plain_attributes(type(value)) and not (is_own or isinstance(value, Namespace))


def users_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers inside offbeat's wrappers that are neither its own nor PyTorch's."""
    if type(optimizer) is Delayed:
        return users_optimizers(optimizer.optimizer)
    if type(optimizer) is Combined:
        return [each for part in optimizer.optimizers for each in users_optimizers(part)]
    return [] if is_built_in(type(optimizer)) or _package_of(optimizer) == "torch" else [optimizer]


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in getattr(optimizer, "param_groups", ()) for p in group["params"]]


def _package_of(value: object) -> str:
    return type(value).__module__.partition(".")[0]


class _Values:
    """A tensor that always counts as changed, so that no copy is needed to find that out."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self._version = tensor._version

    def changes(self) -> dict[Any, Any]:
        tensor = self._tensor
        is_storable = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
        return {None: tensor.detach()} if is_storable or tensor._version != self._version else {}

    def put(self, key: None, value: Tensor) -> None:
        tensor = self._tensor
        value = value.to(tensor.device)
        if (tensor.shape, tensor.dtype) != (value.shape, value.dtype):
            tensor.data = value
        elif not tensor.equal(value):  # An unchanged one may be an expanded view.
            tensor.data.copy_(value)

    def restore(self, key: None) -> None:
        pass


class _Position:
    """An iterator. It cannot be stored, so a checkpoint must only notice that it has advanced."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator
        self._start = self._position()

    def _position(self) -> tuple[str, int]:
        return repr(self._iterator), operator.length_hint(self._iterator)

    def changes(self) -> dict[Any, Any]:
        iterator = self._iterator
        is_begun = getattr(iterator, "gi_suspended", False)
        is_opaque = is_begun or isinstance(iterator, itertools.cycle)
        return {None: iterator} if is_opaque or self._position() != self._start else {}

    def put(self, key: None, value: Any) -> None:
        pass

    def restore(self, key: None) -> None:
        pass
