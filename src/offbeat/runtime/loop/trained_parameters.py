"""Select and validate the trainable parameters of the user's module."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...optim import Delayed
from ...tensors.flat_optimizer import UNUSABLE
from ..training.validation import require_alike, require_separate, require_shapes


class Trained(nn.Module):
    """A module of which only the parameters that require gradients count.

    Frozen ones are constants: no optimizer steps them, and nothing of them travels after the
    start.

    Raises:
        ValueError: one of them is not in the optimizer, or they differ in dtype or device.
    """

    def __init__(self, whole: nn.Module, optimizer: Optimizer) -> None:
        super().__init__()
        _require_types(whole, optimizer)
        require_shapes(whole, "distribute()")
        self.whole = whole
        self.named = [(n, p) for n, p in whole.named_parameters() if p.requires_grad]
        self._frozen = [(n, p) for n, p in whole.named_parameters() if not p.requires_grad]
        require_usable(optimizer)
        self._require_held(optimizer)
        require_alike(self.named)
        require_separate(self.named)

    def named_parameters(
        self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True
    ) -> Iterator[tuple[str, nn.Parameter]]:
        return iter(self.named)

    def constants(self) -> dict[str, Tensor]:
        """Frozen parameters and buffers, by name."""
        frozen = {name: parameter.data for name, parameter in self._frozen}
        return frozen | dict(self.whole.named_buffers())

    def gradients(self) -> list[Tensor]:
        """What backward has left in `.grad`; zeros where it left nothing.

        Raises:
            ValueError: a parameter has been frozen, or one that was is not any more.
        """
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                raise ValueError(_frozen_inside(name, "unfrozen"))
        found: list[Tensor] = []
        for name, parameter in self.named:
            if not parameter.requires_grad:
                raise ValueError(_frozen_inside(name, "frozen"))
            if (gradient := parameter.grad) is not None:
                # That of `backward(create_graph=True)` has a graph of its own.
                found.append(gradient.detach() if gradient.requires_grad else gradient)
                continue
            found.append(torch.zeros_like(parameter))
        return found

    def _require_held(self, optimizer: Optimizer) -> None:
        held = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if not self.named:
            raise ValueError("the model has no parameter that requires gradients")
        for name, parameter in self.named:
            if id(parameter) not in held:
                raise ValueError(
                    f"parameter {name} is not in the optimizer; add it, or freeze it with "
                    "requires_grad_(False) before distribute()"
                )
        own = {id(p) for _, p in self.named}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and id(parameter) not in own:
                    shape = tuple(parameter.shape)
                    raise ValueError(
                        f"the optimizer has a parameter of shape {shape} that is not in the "
                        "model; pass distribute() a module that contains all optimized parameters"
                    )


def _frozen_inside(name: str, what: str) -> str:
    return (
        f"parameter {name} was {what} inside the distribute() block; set requires_grad first, or "
        "exit the block and call distribute() again"
    )


def overwrite(tensor: Tensor, value: Tensor) -> None:
    """Copy a value into a tensor, one also that `expand` made, whose repeats are one number."""
    once = tuple(slice(0, 1) if stride == 0 else slice(None) for stride in tensor.stride())
    tensor[once].copy_(value[once])


def _require_types(whole: object, optimizer: object) -> None:
    # Whoever calls may have no type checker, and mistakes the order.
    for what, value, wanted in (("model", whole, nn.Module), ("optimizer", optimizer, Optimizer)):
        if not isinstance(value, wanted):
            raise ValueError(
                f"{what} is a {type(value).__name__}; it must be a torch {wanted.__name__}"
            )


def require_usable(optimizer: Optimizer) -> None:
    name = type(optimizer).__name__
    if name in UNUSABLE:
        raise ValueError(f"optimizer {name} cannot be used: {UNUSABLE[name]}")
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
                    "use a single optimizer that stores its state in self.state"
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
