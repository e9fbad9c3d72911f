"""Watch what the user's callbacks and training code can change: their objects and variables."""

from __future__ import annotations

import dataclasses
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from numbers import Number
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Self

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset
from torch.utils.hooks import RemovableHandle

from ..core.method import Method
from ..experiments.experiment import Experiment
from ..experiments.identity.definitions import is_users, is_users_function, reached, variables_of
from ..experiments.identity.variables import (
    _code_in,
    _defaults_of,
    experiment_variables,
    variables_among,
)
from ..problems import Problem
from ..python_state.baseline import MAX_BYTES, BaselineWithHooks
from ..python_state.packing import ATOMS
from ..python_state.places import ABSENT, GENERATORS, Binding, Elements, is_dense
from ..util.plain_classes import is_cache

MAX_COPIED_BYTES = 1 << 30
"""The most that `UserState` copies of the tensors that callbacks reach, such as an EMA model."""
_DATA = (dict, list, tuple, set, deque, Tensor, np.ndarray, SimpleNamespace, Namespace)
_HOLDERS = (nn.Module, MethodType, partial, *GENERATORS)
_WITH_SETTINGS = (Method, Optimizer, LRScheduler)

type Variable = tuple[FunctionType | type, dict[str, Any] | None, str, object]
"""The function that reads it or the class that has it, its globals if any, its name and value."""


class UserState(BaselineWithHooks):
    """A baseline of objects and variables. It leaves alone those of libraries, such as a logger.

    Args:
        copied_bytes: how much to copy of weights and large tensors, to find any write to them.
        last: more variables. They leave the paths of the others, which checkpoints store, alone.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        variables: Iterable[Variable],
        copied_bytes: int = 0,
        last: Iterable[Variable] = (),
    ) -> None:
        self._copied_bytes = copied_bytes
        bindings: dict[str, Binding] = {}
        values: dict[str, object] = {}
        ordered = [*sorted(variables, key=_label), *sorted(last, key=_label)]
        for owner, namespace, name, value in ordered:
            path = _label((owner, namespace, name, value))
            while path in values:
                path += "'"
            values[path] = value
            holder = _holder(owner, namespace, name)
            if holder is not None:
                bindings[f"{path}="] = Binding(holder, name)
        super().__init__({**roots, **values})
        self.watch(bindings)

    @classmethod
    def of_training(cls, experiment: Experiment, copied_bytes: int = 0) -> Self:
        """Watch the method, the loss and so on, and the small variables and modules they read."""
        roots, variables = _training_roots(experiment), _training_variables(experiment)
        named = variables_named_by([each for each in roots.values() if callable(each)])
        modules = [each for each in named if isinstance(each[-1], nn.Module)]
        return cls(roots, variables, copied_bytes, last=modules)

    @classmethod
    def with_callbacks(cls, experiment: Experiment, callbacks: Sequence[object]) -> Self:
        """Like `of_training`, but also watch the callbacks, and all variables that they name."""
        roots = {f"callback {k}": each for k, each in enumerate(callbacks)}
        variables = [*_training_variables(experiment), *variables_named_by(callbacks)]
        return cls(_training_roots(experiment) | roots, variables, MAX_COPIED_BYTES)

    def _visit(self, path: str, value: Any) -> list[tuple[str, Any]]:
        if isinstance(value, Dataset | Problem):  # Their other parts are data and caches.
            parts = self._visit_attributes(path, value)
            return [
                (step, each) for step, each in parts if callable(each) or isinstance(each, Dataset)
            ]
        if isinstance(value, _WITH_SETTINGS):
            return self._visit_attributes(path, value)
        is_watched = isinstance(value, (*_DATA, *_HOLDERS)) or _has_own_class(value)
        return super()._visit(path, value) if is_watched else []

    def _watch_member(self, path: str, tensor: Tensor, module: nn.Module) -> None:
        self._watch_tensor(path, tensor, is_weight=isinstance(tensor, nn.Parameter))

    def _watch_tensor(self, path: str, tensor: Tensor, *, is_weight: bool) -> None:
        can_copy = is_dense(tensor) and not tensor.is_quantized and tensor.grad_fn is None
        if can_copy and tensor.nbytes <= min(MAX_BYTES, self._copied_bytes):
            self._copied_bytes -= tensor.nbytes
            self._others[path] = Elements(tensor, once=True)
        else:
            super()._watch_tensor(path, tensor, is_weight=is_weight)


def is_resource(value: object) -> bool:
    """Return whether a value is a library's object that `UserState` ignores, such as a file."""
    plain = (*ATOMS, Number, np.generic, Enum, frozenset, FunctionType, type, Dataset)
    if isinstance(value, RemovableHandle):  # It belongs to its hook, which is watched.
        return False
    is_watched = isinstance(value, (*_DATA, *_HOLDERS, *_WITH_SETTINGS)) or _has_own_class(value)
    is_record = dataclasses.is_dataclass(value)
    return not (value is ABSENT or isinstance(value, plain) or is_watched or is_record)


def _has_own_class(value: object) -> bool:
    """Return whether a value is an instance of the user's class, or one of torchvision's."""
    module = type(value).__module__
    is_own = is_users(module) or module.startswith("torchvision.transforms")
    return is_own and not isinstance(value, type)


def _label(variable: Variable) -> str:
    """Return a path that is the same in every process, whatever its main module is called."""
    owner, namespace, name, _ = variable
    return f"<{'globals' if namespace is not None else owner.__qualname__}>.{name}"


def _holder(owner: FunctionType | type, namespace: dict[str, Any] | None, name: str) -> object:
    """Return the globals, class or cell that holds a variable, or None for a default argument."""
    if namespace is not None:
        return namespace
    if isinstance(owner, type):
        return owner
    cells = zip(owner.__code__.co_freevars, owner.__closure__ or (), strict=True)
    return dict(cells).get(name)


def _training_roots(experiment: Experiment) -> dict[str, object]:
    problem = experiment.problem
    parts = {f"<{name}>": value for name, value in vars(problem).items() if callable(value)}
    own_problem = problem if _has_own_class(problem) else None
    return {**parts, "<method>": experiment.method, "<problem>": own_problem}


def _training_variables(experiment: Experiment) -> list[Variable]:
    found = experiment_variables(experiment)
    return [each[:4] for each in found if not is_cache(each.name, each.value)]


def variables_named_by(roots: Sequence[object]) -> Iterator[Variable]:
    """Yield the variables of the user's code that these objects reach, whatever their size."""
    functions = [each.func if isinstance(each, partial) else each for each in roots]
    owners = [each.__self__ for each in functions if isinstance(each, MethodType)]
    code = list(reached([*roots, *owners], _code_in))
    for function in filter(is_users_function, code):
        for namespace, name, value in (*variables_of(function), *_defaults_of(function)):
            yield function, namespace, name, value
    yield from (each[:4] for each in variables_among(code) if isinstance(each.owner, type))
