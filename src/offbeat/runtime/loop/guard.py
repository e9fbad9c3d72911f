"""Detect unsupported changes to the model or optimizer inside a `distribute` block."""

from __future__ import annotations

import itertools
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ...util.errors import RunError
from .model.inner_optimizer import members
from .trained_parameters import Trained

_OPEN: dict[Guard, set[Tensor]] = {}
"""The parameters that each open block trains."""


def is_distributed(parameter: Tensor) -> bool:
    """Return whether an open block trains this parameter."""
    return any(parameter in parameters for parameters in list(_OPEN.values()))


class Guard:
    """Of the user's module and optimizer.

    To look at all parameters would take a good part of a step; one is looked at, another with
    every step.
    """

    def __init__(self, trained: Trained, optimizer: Optimizer) -> None:
        self._named = trained.named
        self._binding = trained.binding
        self._foreign = {name: (p, p._version) for name, p in trained.foreign}
        """The parameters outside the optimizer, and their initial versions."""
        self._turns = itertools.cycle(self._foreign)
        self.expects_write = False
        """Whether to accept in-place changes made before the next step."""
        _OPEN[self] = set(trained.parameters)
        self._number = self._version = 0
        """The parameter that is looked at next, and its version as the module was given it."""
        self._hooks = [
            hook
            for member in members(optimizer)
            for hook in (
                member.register_step_pre_hook(_refuse_step),
                member.register_state_dict_pre_hook(_refuse_state),
                member.register_load_state_dict_pre_hook(_refuse_state),
            )
        ]

    def remove(self) -> None:
        """The optimizer is the user's alone again."""
        _OPEN.pop(self, None)
        for hook in self._hooks:
            hook.remove()

    def note(self, step: int) -> None:
        """The module has been given what step number `step` is to be computed at."""
        self._number = step % len(self._named)
        self._version = self._named[self._number][1]._version

    def require_untouched(self) -> None:
        """See that a parameter is as and where it was given.

        Raises:
            ValueError: it is not.
        """
        name, parameter = self._named[self._number]
        if not self._binding.has(self._number):
            raise ValueError(
                f"parameter {name} was moved or converted inside the distribute() block and is no "
                "longer trained; call model.to(...) before distribute()"
            )
        if self.expects_write:
            self.expects_write = False
            self._foreign = {key: (p, p._version) for key, (p, _) in self._foreign.items()}
        elif parameter._version != self._version:
            raise ValueError(
                f"parameter {name} was modified in place inside the distribute() block, so the "
                "change would be overwritten or not reach other ranks; load model weights before "
                "distribute() or before optimizer.load_state_dict(), and update them only with "
                "optimizer.step()"
            )
        if self._foreign:
            self._require_not_trained_locally(next(self._turns))

    def _require_not_trained_locally(self, name: str) -> None:
        parameter, version = self._foreign[name]
        if parameter._version == version:
            return
        if parameter.requires_grad and not is_distributed(parameter):
            raise ValueError(
                f"parameter {name} is not in the optimizer but was updated on this rank alone; "
                "pass all optimizers to distribute(), as a list or in nested blocks"
            )
        self._foreign[name] = parameter, parameter._version


def _refuse_step(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
    raise RunError(
        "step() on the wrapped optimizer would update only this rank; call step() on the "
        "optimizer that distribute() returned"
    )


def _refuse_state(optimizer: Optimizer, *state: Any) -> None:
    raise RunError(
        "the wrapped optimizer's state is unavailable until the block ends; call state_dict() "
        "and load_state_dict() on the optimizer that distribute() returned"
    )
