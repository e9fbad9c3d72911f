"""The DDP wrappers and optimizers that a script has created, and which of them belong together.

A script never states which optimizer trains which wrapper. `Session` uses this module to match them
by their common parameters.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...integrations._common import parameters_of
from ...util.errors import RunError
from .managed_optimizer import unwrap_ddp
from .script_collectives import communication_error


@dataclass
class Wrapper:
    """The tracked state of a DDP wrapper, or of an outermost module that FSDP2 has sharded."""

    trainable: list[Tensor]
    """The parameters that required gradients when DDP was created."""
    seen_optimizers: int = -1
    """The number of optimizers that the script had created at the last `take_new_optimizers`."""
    forwards: int = 0
    """The number of forward passes with gradients enabled."""
    checksum: Tensor | None = None
    """The sum of each trainable parameter at the last check."""

    def require_unchanged(self, wrapper: nn.Module) -> None:
        """Raise if the parameters have changed since the last check.

        Call this in forward passes of a model without a managed optimizer. If its parameters change
        anyway, the script updates them by hand, and the method would be bypassed.
        """
        # Check only in passes 1, 2, 4, 8 and so on, since the model may just be frozen.
        if self.forwards.bit_count() != 1:
            return
        sums = [p.detach().sum(dtype=torch.float32).cpu() for p in trainable_parameters(wrapper)]
        before, self.checksum = self.checksum, torch.stack(sums) if sums else None
        if before is not None and self.checksum is not None and not before.equal(self.checksum):
            raise RunError(
                f"the parameters of {type(unwrap_ddp(wrapper)).__name__} change, but no "
                "torch.optim.Optimizer holds them, so they would train with plain DDP; use an "
                "optimizer"
            )


class ScriptObjects:
    """Refers to wrappers and optimizers weakly, so that the script can still drop them."""

    def __init__(self) -> None:
        self.wrappers = WeakKeyDictionary[nn.Module, Wrapper]()
        self.optimizers = WeakKeyDictionary[Optimizer, bool]()
        """The optimizers, oldest first. Each maps to True until `Session` has considered it."""
        self._created_optimizers = 0

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self.optimizers[optimizer] = True
        self._created_optimizers += 1

    def wrappers_of(self, optimizer: Optimizer) -> list[nn.Module]:
        """Return one wrapper for each module that has parameters in the optimizer."""
        optimized = parameters_of(optimizer)
        by_module = {unwrap_ddp(wrapper): wrapper for wrapper in self.wrappers}
        return [each for each in by_module.values() if not optimized.isdisjoint(each.parameters())]

    def initially_trainable(self, wrappers: Iterable[nn.Module]) -> list[Tensor]:
        return [parameter for each in wrappers for parameter in self.wrappers[each].trainable]

    def take_new_optimizers(self, wrapper: nn.Module) -> list[Optimizer]:
        """Return the wrapper's optimizers that no earlier call has returned, newest first."""
        state = self.wrappers[wrapper]
        if state.seen_optimizers == self._created_optimizers:
            return []
        state.seen_optimizers = self._created_optimizers
        # Collect garbage now, so that all ranks return the same optimizers. One that the script has
        # dropped may still be in a reference cycle, such as with its scheduler.
        gc.collect()
        trainable = {*state.trainable, *trainable_parameters(wrapper)}
        new = [
            optimizer
            for optimizer, is_new in self.optimizers.items()
            if is_new
            and not parameters_of(optimizer).isdisjoint(trainable)
            and not inner_optimizers(optimizer)  # For SAM, take the optimizer that it steps.
        ]
        self.optimizers.update(dict.fromkeys(new, False))
        return new[::-1]


def trainable_parameters(wrapper: nn.Module) -> list[Tensor]:
    return [parameter for parameter in wrapper.parameters() if parameter.requires_grad]


def inner_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers inside one such as SAM or Lookahead. A plain optimizer has none."""
    # Search the optimizer's attributes, including the items of lists and tuples.
    by_id: dict[int, Optimizer] = {}
    for value in vars(optimizer).values():
        for item in value if isinstance(value, list | tuple) else [value]:
            if isinstance(item, Optimizer) and item is not optimizer:
                by_id[id(item)] = item
    inner = [*by_id.values()]
    uncovered = parameters_of(optimizer).difference(*map(parameters_of, inner))
    if inner and any(parameter.requires_grad for parameter in uncovered):  # As with ZeRO.
        raise communication_error(
            optimizer, "gives only some parameters to the optimizer that it wraps"
        )
    return inner
