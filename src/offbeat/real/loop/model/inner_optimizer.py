"""Run a copy of the user's optimizer on a flat vector, for servers and recorded jobs.

A server has no module, and a replay has no script, so neither can step the user's optimizer itself.
`copy_for_parameters` makes the copy and `InnerOptimizer` steps it. The other functions inspect
optimizers that wrap others.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, SparseAdam

from ....optim import Combined
from ....tensors.flat_optimizer import UNUSABLE_OPTIMIZERS, OptimizerFactory
from ....tensors.missing import missing_parameters, to_sparse
from ....tensors.mixed_precision import MixedPrecisionOptimizer
from ....tensors.parameters import Dense, Layout
from ....util.torch_private import WRAPPED_BY_SCHEDULER, reset_hooks
from .dtensors import local


def unpack_combined(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers in a `Combined`, or else the optimizer itself."""
    if type(optimizer) is Combined:
        return [member for part in optimizer.optimizers for member in unpack_combined(part)]
    return [optimizer]


def nested_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer and all optimizers that it wraps, directly or indirectly."""
    optimizers = [optimizer]
    for outer in optimizers:  # The list grows during the loop.
        for value in vars(outer).values():
            for item in _items(value):
                if isinstance(item, Optimizer) and all(item is not seen for seen in optimizers):
                    optimizers.append(item)
    return optimizers


def _items(value: Any) -> Iterable[Any]:
    if isinstance(value, Mapping):
        return list[Any](value.values())
    return list[Any](value) if isinstance(value, list | tuple | set) else [value]


def sparse_parameters(optimizers: Iterable[Optimizer]) -> set[Tensor]:
    """Return the parameters whose optimizer needs sparse gradients."""
    sparse = [member for member in optimizers if isinstance(member, SparseAdam)]
    return {p for member in sparse for group in member.param_groups for p in group["params"]}


def has_replaced_step(optimizer: Optimizer) -> bool:
    """Return whether anything but a scheduler has replaced `step` on this instance."""
    replaced = vars(optimizer).get("step")
    is_wrapper = getattr(replaced, "__wrapped__", None) is type(optimizer).step
    return replaced is not None and not (
        is_wrapper and hasattr(replaced, WRAPPED_BY_SCHEDULER.name)
    )


def require_copyable(optimizer: Optimizer, needed_by: str) -> None:
    """Raise ValueError if the optimizer cannot be copied for the feature `needed_by`."""
    for member in unpack_combined(optimizer):
        name = type(member).__name__
        if wrapped := nested_optimizers(member)[1:]:
            raise ValueError(
                f"optimizer {name} wraps another optimizer ({type(wrapped[0]).__name__}), but "
                f"{needed_by} needs to copy it; pass a list of optimizers, or one that stores its "
                "state in self.state"
            )
        if has_replaced_step(member):
            raise ValueError(
                f"step() was replaced on this {name} instance, but {needed_by} needs to copy it; "
                "override step() in a subclass"
            )


def local_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter's optimizer state with local, dense and contiguous tensors."""
    return {
        key: local(value).to_dense().contiguous() if isinstance(value, Tensor) else value
        for key, value in state.items()
    }


def copy_for_parameters(
    optimizer: Optimizer,
    counterparts: Mapping[Tensor, nn.Parameter],
    settings: Sequence[Mapping[str, Any]],
) -> Optimizer:
    """Return a copy of an optimizer that updates the counterparts of its parameters.

    Args:
        counterparts: The tensor that replaces each parameter. Other parameters are left out.
        settings: Values to override in each parameter group.
    """
    copies: list[Optimizer] = []
    position = 0  # The index of the user's group, which its copy stores as "original".
    for member in unpack_combined(optimizer):
        # Bypass the constructor, whose arguments cannot be recovered.
        clone = object.__new__(type(member))
        clone.__dict__.update(member.__dict__)
        clone.__dict__.pop("step", None)  # Drop a scheduler's wrapper of the original.
        clone.__dict__.pop("eval", None)  # Drop the replacement that `WriteGuard` has set.
        clone.state, clone.param_groups = defaultdict(dict), []
        reset_hooks(clone)
        for group in member.param_groups:
            kept = {p: counterparts[p] for p in group["params"] if p in counterparts}
            for parameter, counterpart in kept.items():
                if parameter in member.state:
                    clone.state[counterpart] = copy.deepcopy(local_state(member.state[parameter]))
            if kept:
                overrides = {"params": list(kept.values()), "original": position}
                clone.param_groups.append({**group, **settings[position], **overrides})
            position += 1
        if clone.param_groups:
            copies.append(clone)
    return Combined(copies) if type(optimizer) is Combined else copies[0]


class InnerOptimizer(MixedPrecisionOptimizer):
    """Gives the optimizer the gradients that it would get from the module.

    Missing gradients are None, and those for SparseAdam are sparse. Both need one tensor per
    parameter, so they make it call `separate`, which stops fusing tensors.
    """

    unusable: ClassVar[Mapping[str, str]] = {"LBFGS": UNUSABLE_OPTIMIZERS["LBFGS"]}

    def __init__(
        self,
        parameters: Tensor,
        layout: Layout,
        factory: OptimizerFactory,
        dtypes: Sequence[torch.dtype],
    ) -> None:
        self.skipped: Collection[int] = ()
        """Indices of parameters to skip even if their gradients are not marked as missing."""
        self._missing: Collection[int] = ()
        super().__init__(parameters, layout, factory, dtypes)
        self._sparse = sparse_parameters(unpack_combined(self.inner))
        if self._sparse:
            self.separate()

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        self._missing = set(self.skipped or missing_parameters(gradient, self._layout))
        if self._missing:
            self.separate()
        super().step(gradient, scale)

    def _skipped(self, gradients: Sequence[Tensor]) -> Collection[int]:
        return self._missing

    def _gradient_of(self, index: int, tensor: Tensor) -> Tensor:
        gradient = super()._gradient_of(index, tensor)
        return to_sparse(gradient) if self._tensors[index] in self._sparse else gradient
