"""Select and validate the trainable parameters of the user's module, and read their gradients.

The functions at the end read, compare and serialize the optimizer's hyperparameters ("settings").
"""

from __future__ import annotations

import functools
import json
import operator
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ....core.method import Method
from ....optim import Delayed
from ....tensors.checks import require_initialized, require_separate_memory
from ....tensors.missing import MISSING, missing_tensors, to_dense, to_sparse
from ....tensors.parameters import Layout
from .binding import Binding
from .dtensors import fsdp_modules, like_parameter, local, local_gradient, worker_mesh
from .inner_optimizer import InnerOptimizer, nested_optimizers, sparse_parameters

IMPLEMENTATION_FLAGS = {"foreach", "fused", "capturable", "differentiable"}
"""Options of PyTorch's optimizers that select an implementation, not a result."""
SCHEDULED_SETTINGS = frozenset({"lr", "momentum", "betas", "weight_decay"})
"""The hyperparameters that schedules usually change."""
EMBEDDED_STATE_KEY = "offbeat"
"""The key under which a state dict's first parameter group carries the method's state."""


class TrainedParameters:
    """The parameters of a module that require gradients and belong to the optimizer.

    The others are broadcast at the start and not communicated afterwards.

    Args:
        kept: Parameters to train even if they are frozen at the moment.

    Attributes:
        layout: The names and shapes of this rank's shards.
        dtype: The dtype of the flat vector, which can represent every parameter.
        mesh: The mesh over which the worker's model is distributed, if it is.
        shard: The index of this rank within its worker.
        named: The (name, parameter) pairs, in the module's order.
        marks_missing: Whether missing gradients are recognized by their values (see `gradients`),
            which takes reads from the device. If not, the ranks exchange `missing()`.

    Raises:
        ValueError: If the module or the optimizer is not supported.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        method: Method | None = None,
        kept: Collection[Tensor] = (),
    ) -> None:
        require_types(module, optimizer)
        require_initialized(module, "distribute()")
        for member in nested_optimizers(optimizer):
            require_usable(member)
        for sharded in fsdp_modules(module):
            sharded.reshard()
        self.module, self._optimizer = module, optimizer
        self._group_sizes = _group_sizes(optimizer)
        in_optimizer = {p for group in optimizer.param_groups for p in group["params"]}
        named = list(module.named_parameters())
        frozen = {p for p in in_optimizer if not p.requires_grad}.difference(kept)
        self.named = [(n, p) for n, p in named if p in in_optimizer and p not in frozen]
        self._frozen = [(n, p) for n, p in named if p in frozen]
        self.foreign = [(n, p) for n, p in named if p not in in_optimizer]
        """The parameters that are not in the optimizer."""
        self._require_all_in_model(optimizer)
        self.parameters = [parameter for _, parameter in self.named]
        in_sparse = sparse_parameters(nested_optimizers(optimizer))
        self._sparse = {index for index, p in enumerate(self.parameters) if p in in_sparse}
        shards = {name: local(parameter) for name, parameter in self.named}
        require_separate_memory([(name, nn.Parameter(shard)) for name, shard in shards.items()])
        self.layout = Layout(tuple(shards), tuple(tuple(s.shape) for s in shards.values()))
        self.device = _common_device(shards)
        self.dtype = functools.reduce(torch.promote_types, (p.dtype for p in self.parameters))
        if isinstance(method, Method):
            self.dtype = method.vector_dtype(self.dtype)
        self.nbytes = self.layout.size * self.dtype.itemsize
        self.mesh, self.shard = worker_mesh(p for _, p in named), 0
        self.marks_missing = True
        self.binding = Binding(module, self.parameters, self.layout, self.dtype)

    def tensors(self) -> dict[str, Tensor]:
        """Return all parameters and buffers by name."""
        return dict([*self.named, *self._frozen, *self.foreign, *self.module.named_buffers()])

    def describe_new_parameters(self) -> str | None:
        """Describe a change that gives the optimizer other parameters to train, if there is one."""
        if _group_sizes(self._optimizer) != self._group_sizes:
            return "a new parameter group"
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                return f"unfreezing parameter {name}"
        return None

    def gradients(self) -> list[Tensor]:
        """Return `.grad` as dense, contiguous, local tensors of `dtype`, copying only if needed.

        A missing gradient is filled with -0.0 (`MISSING`). A sum is -0.0 only if all its terms are,
        so the mark survives an all-reduce exactly if no rank has that gradient.
        """
        tensors: list[Tensor] = []
        for parameter in self.parameters:
            if (gradient := parameter.grad) is None:
                tensors.append(self._missing_gradient(local(parameter).shape))
                continue
            if gradient.requires_grad:  # After `backward(create_graph=True)`.
                gradient = gradient.detach()
            if self.mesh is not None:
                gradient = local_gradient(gradient, parameter)
            if gradient.is_sparse:
                gradient = to_dense(gradient)
            if gradient.dtype != self.dtype:
                gradient = gradient.to(self.dtype)
            tensors.append(gradient.contiguous())
        for index in missing_tensors(tensors) if self.marks_missing else ():
            if (gradient := self.parameters[index].grad) is not None and not gradient.is_sparse:
                # This real gradient happens to be all -0.0, so keep it from counting as missing.
                tensors[index] = torch.zeros_like(tensors[index])
        return tensors

    def missing(self, *, has_data: bool) -> list[int]:
        """Return the indices of the parameters for which this rank has no gradient."""
        return [i for i, p in enumerate(self.parameters) if p.grad is None or not has_data]

    def missing_gradients(self) -> list[Tensor]:
        """Return a tensor for each parameter that marks its gradient as missing."""
        return [self._missing_gradient(shape) for shape in self.layout.shapes]

    def set_gradients(self, tensors: Sequence[Tensor], missing: Collection[int]) -> None:
        """Store tensors in `.grad`, and None at the indices `missing`. Inverts `gradients`."""
        missing = set(missing)
        for index, (parameter, tensor) in enumerate(zip(self.parameters, tensors, strict=True)):
            if index in missing:
                parameter.grad = None
            elif tensor is not (current := parameter.grad):
                if index in self.binding.copied:
                    tensor = like_parameter(parameter, tensor.to(parameter.dtype))
                is_sparse = index in self._sparse or (current is not None and current.is_sparse)
                parameter.grad = to_sparse(tensor) if is_sparse else tensor

    def _missing_gradient(self, shape: Sequence[int]) -> Tensor:
        return torch.full(shape, MISSING, dtype=self.dtype, device=self.device)

    def _require_all_in_model(self, optimizer: Optimizer) -> None:
        trained_ids = {id(p) for _, p in self.named}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and id(parameter) not in trained_ids:
                    shape = tuple(parameter.shape)
                    raise ValueError(
                        f"the optimizer has a parameter of shape {shape} that is not in the "
                        "model; pass distribute() a module that contains all optimized parameters"
                    )
        if not self.named:
            raise ValueError("the model has no parameter that requires gradients in the optimizer")


def _group_sizes(optimizer: Optimizer) -> list[int]:
    return [len(group["params"]) for group in optimizer.param_groups]


def _common_device(tensors: Mapping[str, Tensor]) -> torch.device:
    (first_name, first), *others = tensors.items()
    for name, tensor in others:
        if tensor.device != first.device:
            raise ValueError(
                f"parameters differ in device: {first_name} has {first.device}, {name} has "
                f"{tensor.device}; use one rank per device and shard the model with a DeviceMesh"
            )
    return first.device


def require_types(module: object, optimizer: object) -> None:
    # The caller may have swapped the arguments, and may not use a type checker.
    for what, value, wanted in (("model", module, nn.Module), ("optimizer", optimizer, Optimizer)):
        if not isinstance(value, wanted):
            raise ValueError(
                f"{what} is a {type(value).__name__}; it must be a torch {wanted.__name__}"
            )


def require_usable(optimizer: Optimizer) -> None:
    name = type(optimizer).__name__
    if name in InnerOptimizer.unusable:
        raise ValueError(f"optimizer {name} cannot be used: {InnerOptimizer.unusable[name]}")
    if isinstance(optimizer, Delayed):
        raise ValueError(
            "optimizer Delayed cannot be distributed: it simulates gradient delays, which are "
            "real in a distributed job; pass distribute() the optimizer that it wraps"
        )
    if type(optimizer).__module__.startswith("torch.distributed.optim"):
        raise ValueError(
            f"optimizer {name} cannot be distributed: it communicates in its own step; pass "
            "distribute() the optimizer that it wraps"
        )


_NOTHING = object()
"""A sentinel that matches no value in a parameter group."""
_SETTING_TYPES = (int, float, str, tuple, type(None))  # `isinstance` is 10x slower on a union.
_EXACT_TYPES = frozenset({bool, *_SETTING_TYPES})  # A faster test for the usual values.


def settings_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the hyperparameters of each group: numbers, tuples, booleans, strings and None."""
    return [*map(plain_settings, optimizer.param_groups)]


class ChangeDetector:
    """Detects changes to an optimizer's hyperparameters, which are rare but checked at every step.

    Values are compared by identity, which is faster than by equality.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._seen: list[Any] = []

    def may_have_changed(self) -> bool:
        """Return whether any hyperparameter may have changed since the last call."""
        values: list[Any] = []
        for group in self._optimizer.param_groups:
            values += group.values()
        if len(values) == len(self._seen) and all(map(operator.is_, values, self._seen)):
            return False
        # A tensor can change in place, so it always counts as changed.
        self._seen = [_NOTHING if isinstance(value, Tensor) else value for value in values]
        return True


def changed_settings(
    before: Sequence[Mapping[str, Any]], after: Sequence[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Return only each group's changed values, so applying them resets no optimizer's counters."""
    return [
        {key: value for key, value in new.items() if key not in old or old[key] != value}
        for old, new in zip(before, after, strict=True)
    ]


def plain_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a group's hyperparameters, with one-element tensors converted to numbers."""
    settings: dict[str, Any] = {}
    for key, value in group.items():
        if type(value) in _EXACT_TYPES or isinstance(value, _SETTING_TYPES):
            settings[key] = value
        elif isinstance(value, Tensor) and value.numel() == 1:
            settings[key] = value.item()
    return settings


def settings_to_json(
    settings: Sequence[Mapping[str, Any]], keys: Collection[str] = SCHEDULED_SETTINGS
) -> str:
    """Serialize some hyperparameters of each parameter group."""
    groups = [{k: v for k, v in g.items() if k in keys and v is not None} for g in settings]
    return json.dumps(groups, default=float)


def settings_from_json(text: str | bytes) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = json.loads(text)
    return [{k: tuple(v) if isinstance(v, list) else v for k, v in g.items()} for g in groups]


def hyperparameters(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter group without its parameters and any embedded method state."""
    return {
        k: v for k, v in group.items() if k not in ("params", "param_names", EMBEDDED_STATE_KEY)
    }
