"""Select and validate the trainable parameters of the user's module."""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...core.method import Method
from ...optim import Delayed
from ...tensors.parameters import Layout
from ..training.validation import require_separate, require_shapes
from .model.binding import Binding
from .model.dtensors import fsdp_modules, like, local, local_gradient, worker_mesh
from .model.inner_optimizer import InnerOptimizer, members
from .model.missing import MISSING, missing_tensors, to_dense, to_sparse


class Trained:
    """The parameters of a module that require gradients and belong to the optimizer.

    The others are broadcast at the start and not communicated afterwards.

    Attributes:
        layout: The names and shapes of this rank's shards.
        dtype: The dtype of the flat vector, which can represent every parameter.
        mesh: The mesh over which the worker's model is distributed, if it is.
        shard: The index of this rank within its worker.

    Raises:
        ValueError: If the module or the optimizer is not supported.
    """

    def __init__(
        self, whole: nn.Module, optimizer: Optimizer, method: Method | None = None
    ) -> None:
        _require_types(whole, optimizer)
        require_shapes(whole, "distribute()")
        for member in members(optimizer):
            require_usable(member)
        for module in fsdp_modules(whole):
            module.reshard()
        self.whole = whole
        held = {p for group in optimizer.param_groups for p in group["params"]}
        named = list(whole.named_parameters())
        self.named = [(n, p) for n, p in named if p in held and p.requires_grad]
        self._frozen = [(n, p) for n, p in named if p in held and not p.requires_grad]
        self.foreign = [(n, p) for n, p in named if p not in held]
        """The parameters that are not in the optimizer."""
        self._require_held(optimizer)
        self.parameters = [parameter for _, parameter in self.named]
        shards = {name: local(parameter) for name, parameter in self.named}
        require_separate([(name, nn.Parameter(shard)) for name, shard in shards.items()])
        self.layout = Layout(tuple(shards), tuple(tuple(s.shape) for s in shards.values()))
        self.device = _common_device(shards)
        self.dtype = functools.reduce(torch.promote_types, (p.dtype for p in self.parameters))
        if isinstance(method, Method):
            self.dtype = method.vector_dtype(self.dtype)
        self.nbytes = self.layout.size * self.dtype.itemsize
        self.mesh, self.shard = worker_mesh(p for _, p in named), 0
        self.binding = Binding(whole, self.parameters, self.layout, self.dtype)

    def tensors(self) -> dict[str, Tensor]:
        """Return all parameters and buffers by name."""
        return dict([*self.named, *self._frozen, *self.foreign, *self.whole.named_buffers()])

    def gradients(self) -> list[Tensor]:
        """Return `.grad` as dense, contiguous, local tensors of `dtype`, copying only if needed.

        Raises:
            ValueError: If a parameter has been unfrozen.
        """
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                raise ValueError(
                    f"parameter {name} was unfrozen inside the distribute() block; set "
                    "requires_grad first, or exit the block and call distribute() again"
                )
        found: list[Tensor] = []
        for parameter in self.parameters:
            if (gradient := parameter.grad) is None:
                found.append(self._missing(local(parameter).shape))
                continue
            if gradient.requires_grad:  # After `backward(create_graph=True)`.
                gradient = gradient.detach()
            if self.mesh is not None:
                gradient = local_gradient(gradient, parameter)
            if gradient.is_sparse:
                gradient = to_dense(gradient)
            if gradient.dtype != self.dtype:
                gradient = gradient.to(self.dtype)
            found.append(gradient.contiguous())
        for index in missing_tensors(found):
            if self.parameters[index].grad is not None and not self._is_sparse(index):
                found[index] = torch.zeros_like(found[index])  # Zero, but not missing.
        return found

    def no_gradients(self) -> list[Tensor]:
        """Return what `gradients` returns if no parameter has one."""
        return [self._missing(shape) for shape in self.layout.shapes]

    def set_gradients(self, tensors: Sequence[Tensor]) -> None:
        """Store tensors in `.grad`. The inverse of `gradients`."""
        missing = set(missing_tensors(tensors))
        for index, (parameter, tensor) in enumerate(zip(self.parameters, tensors, strict=True)):
            if index not in missing and tensor is not parameter.grad:
                tensor = like(parameter, tensor.to(parameter.dtype))
                parameter.grad = to_sparse(tensor) if self._is_sparse(index) else tensor

    def _is_sparse(self, index: int) -> bool:
        gradient = self.parameters[index].grad
        return gradient is not None and gradient.is_sparse

    def _missing(self, shape: Sequence[int]) -> Tensor:
        return torch.full(shape, MISSING, dtype=self.dtype, device=self.device)

    def _require_held(self, optimizer: Optimizer) -> None:
        own = {id(p) for _, p in self.named}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and id(parameter) not in own:
                    shape = tuple(parameter.shape)
                    raise ValueError(
                        f"the optimizer has a parameter of shape {shape} that is not in the "
                        "model; pass distribute() a module that contains all optimized parameters"
                    )
        if not self.named:
            raise ValueError("the model has no parameter that requires gradients in the optimizer")


def _common_device(tensors: Mapping[str, Tensor]) -> torch.device:
    (first_name, first), *others = tensors.items()
    for name, tensor in others:
        if tensor.device != first.device:
            raise ValueError(
                f"parameters differ in device: {first_name} has {first.device}, {name} has "
                f"{tensor.device}; use one rank per device and shard the model with a DeviceMesh"
            )
    return first.device


def _require_types(whole: object, optimizer: object) -> None:
    # Whoever calls may have no type checker, and mistakes the order.
    for what, value, wanted in (("model", whole, nn.Module), ("optimizer", optimizer, Optimizer)):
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
    for attribute, value in vars(optimizer).items():
        for inner in _values(value):
            if isinstance(inner, Optimizer):
                raise ValueError(
                    f"optimizer {name} wraps another optimizer ({type(inner).__name__} in "
                    f"`{attribute}`), which distribute() cannot rebind to the worker's tensors; "
                    "pass a list of optimizers, or one that stores its state in self.state"
                )
    replaced = vars(optimizer).get("step")
    # A scheduler's is marked, and the class's but for a note of its call.
    of_scheduler = hasattr(replaced, "_wrapped_by_lr_sched")
    own = of_scheduler and getattr(replaced, "__wrapped__", None) is type(optimizer).step
    if replaced is not None and not own:
        raise ValueError(
            f"step() was replaced on this {name} instance and would not run in the copies that "
            "distribute() creates; override it in a subclass"
        )


def _values(value: Any) -> Iterable[Any]:
    """What a container holds, or the value itself."""
    if isinstance(value, Mapping):
        return list[Any](value.values())
    return list[Any](value) if isinstance(value, list | tuple | set) else [value]


_NOTHING = object()
"""That is in no parameter group."""
_SETTINGS = (int, float, str, tuple, type(None))  # A union of them would take ten times as long.
_MOSTLY = frozenset({bool, *_SETTINGS})


def settings_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """The hyper-parameters of each parameter group: numbers, tuples of them, switches, names."""
    return [*map(plain, optimizer.param_groups)]


class Watched:
    """An optimizer's settings, which seldom change, and are asked for at every step.

    That each is the object that it was is seen sooner than that all are equal.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._seen: list[Any] = []

    def may_have_changed(self) -> bool:
        """Whether anything may be other than at the last call."""
        values: list[Any] = []
        for group in self._optimizer.param_groups:
            values += group.values()
        if len(values) == len(self._seen) and all(map(operator.is_, values, self._seen)):
            return False
        # What is in a tensor may be another number in the same object.
        self._seen = [_NOTHING if isinstance(value, Tensor) else value for value in values]
        return True


def changed_settings(
    before: Sequence[Mapping[str, Any]], after: Sequence[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """What of each group's settings is new; the rest, an optimizer may have counted in itself."""
    return [
        {key: value for key, value in new.items() if key not in old or old[key] != value}
        for old, new in zip(before, after, strict=True)
    ]


def plain(group: Mapping[str, Any]) -> dict[str, Any]:
    """A parameter group without its parameters; tensors of one number become that number."""
    found: dict[str, Any] = {}
    for key, value in group.items():
        if type(value) in _MOSTLY or isinstance(value, _SETTINGS):
            found[key] = value
        elif isinstance(value, Tensor) and value.numel() == 1:
            found[key] = value.item()
    return found
