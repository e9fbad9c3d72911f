"""Raise an error for uses of the model and optimizer that would silently go wrong in a block.

`MethodTrainer` keeps one `WriteGuard` for as long as it trains. The guard rejects:

- `step`, `state_dict` and `load_state_dict` on the wrapped optimizer, which bypass the method.
- Updates to a parameter that is in no distributed optimizer, which would let the ranks drift apart.
- Writes to the parameters and `optimizer.eval()`, but only in jobs where copies of the optimizer
  take the steps on a separate vector (see `Options.copy_reason`). The next step would overwrite the
  change.

`LateWeights` rejects weights that the loop loads after the method has started from other ones.
"""

from __future__ import annotations

import itertools
from contextlib import ExitStack
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from ....util.errors import RunError
from ....util.patches import Patch, replace
from ....util.torch_private import OPTIMIZER_HOOKS
from .dtensors import local
from .inner_optimizer import nested_optimizers
from .trained_parameters import TrainedParameters

_TRAINED_BY_GUARD: dict[WriteGuard, set[Tensor]] = {}
"""The parameters that each open block trains."""
_INTEGER_OF_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32}
SAMPLED_VALUES = 256
"""The number of values of each parameter that tell other weights from the initial ones."""


def is_distributed(parameter: Tensor) -> bool:
    """Return whether an open block trains this parameter."""
    return any(parameter in parameters for parameters in list(_TRAINED_BY_GUARD.values()))


class WriteGuard:
    """Watches the user's module and optimizer. Enter it around offbeat's own optimizer calls.

    Args:
        copy_reason: Why copies of the optimizer take the steps, or None. If it is set, writes to
            parameters are refused.
    """

    def __init__(
        self, trained: TrainedParameters, optimizer: Optimizer, copy_reason: str | None
    ) -> None:
        self._trained, self._optimizer, self._copy_reason = trained, optimizer, copy_reason
        self._foreign = {name: (p, p._version) for name, p in trained.foreign}
        """Each parameter that is not in the optimizer and its last accepted version, by name."""
        self._names_to_check = itertools.cycle(self._foreign)
        self.expects_write = False
        """Whether to accept in-place changes made before the next step."""
        self._checksums: Tensor | None = None
        self._own_calls: list[None] = []
        """One element per `with guard:` in progress. The hooks allow calls while there is any."""
        _TRAINED_BY_GUARD[self] = set(trained.parameters)
        self._hooks: list[RemovableHandle | Patch] = [
            hook
            for member in nested_optimizers(optimizer)
            if hasattr(member, OPTIMIZER_HOOKS[0])  # Some wrappers have no hooks.
            for hook in (
                member.register_step_pre_hook(self._refuse_step),
                member.register_state_dict_pre_hook(self._refuse_state),
                member.register_load_state_dict_pre_hook(self._refuse_state),
            )
        ]
        if copy_reason is not None and hasattr(optimizer, "eval"):
            reason = "Refuse a switch of modes that the stepping copies would not see"
            self._hooks.append(replace(optimizer, "eval", self._refuse_eval, reason))

    def __enter__(self) -> None:
        self._own_calls.append(None)

    def __exit__(self, *_: object) -> None:
        self._own_calls.pop()

    def remove(self) -> None:
        """Stop watching."""
        _TRAINED_BY_GUARD.pop(self, None)
        while self._hooks:
            self._hooks.pop().remove()

    def record_checksums(self) -> None:
        """Record the checksums of the parameters that were just loaded into the module."""
        if self._copy_reason is not None:
            self._checksums = self._current_checksums()

    def require_unwritten(self) -> None:
        """Raise ValueError if a parameter has changed since `record_checksums`."""
        self._trained.binding.collect()
        if self._checksums is None or self.expects_write:
            return
        if not self._checksums.equal(current := self._current_checksums()):
            name = self._trained.layout.names[int((self._checksums != current).nonzero()[0])]
            raise ValueError(
                f"parameter {name} was modified inside the distribute() block, which "
                f"{self._copy_reason} does not support; make the change in the optimizer's step(), "
                "or load weights before distribute() or before optimizer.load_state_dict()"
            )

    def require_nothing_trained_locally(self) -> None:
        """Raise ValueError if something has updated a parameter that no open block trains.

        To keep steps cheap, each call checks the version counter of only one parameter, in turn.
        """
        if self.expects_write:
            self._foreign = {key: (p, p._version) for key, (p, _) in self._foreign.items()}
        if (name := next(self._names_to_check, None)) is None:
            return
        parameter, version = self._foreign[name]
        if parameter._version == version:
            return
        if parameter.requires_grad and not is_distributed(parameter):
            raise ValueError(
                f"parameter {name} is not in the optimizer but was updated on this rank alone; "
                "pass all optimizers to distribute(), as a list or in nested blocks"
            )
        # The parameter is frozen or another block trains it, so accept the change.
        self._foreign[name] = parameter, parameter._version

    def _current_checksums(self) -> Tensor:
        """Sum each parameter's bits as integers, since version counters miss writes to `.data`."""
        sums, is_sharded = list[Tensor](), self._trained.mesh is not None
        for parameter in self._trained.parameters:
            values = local(parameter) if is_sharded else parameter
            bits = _INTEGER_OF_SIZE.get(parameter.itemsize, torch.int64)
            sums.append(values.view(bits).sum(dtype=bits))
        return torch.stack(sums)

    def _refuse_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._own_calls:
            raise RunError(
                "step() on the wrapped optimizer would update only this rank; call step() on the "
                "optimizer that distribute() returned"
            )

    def _refuse_state(self, optimizer: Optimizer, *state: Any) -> None:
        if not self._own_calls:
            raise RunError(
                "the wrapped optimizer's state is unavailable until the block ends; call "
                "state_dict() and load_state_dict() on the optimizer that distribute() returned"
            )

    def _refuse_eval(self) -> NoReturn:
        raise ValueError(
            f"{type(self._optimizer).__name__}.eval() would do nothing, because a copy of the "
            f"optimizer takes the steps in {self._copy_reason}; call it after the block"
        )


class LateWeights:
    """Checks whether all parameters were overwritten before the first gradient.

    Later writes, such as those of SAM or of a manual weight decay, are part of an update.
    """

    def __init__(self, trained: TrainedParameters, guard: WriteGuard, method: str) -> None:
        self._parameters = trained.parameters
        self._guard = guard
        self._method = method
        self._initial = [(p._version, _sample(p).clone()) for p in self._parameters]
        self._hooks = ExitStack()
        for parameter in self._parameters:
            if parameter.requires_grad:
                self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self.check))

    def check(self, *_: Tensor) -> None:
        """Raise ValueError if they were. Once it has passed, it checks nothing."""
        if not self._initial:
            return
        pairs = list(zip(self._parameters, self._initial, strict=True))
        is_written = all(p._version != version for p, (version, _) in pairs)
        is_unexpected = is_written and not self._guard.expects_write
        if is_unexpected and not all(_sample(p).equal(values) for p, (_, values) in pairs):
            raise ValueError(
                f"all parameters were overwritten before the first step, which {self._method} "
                "would treat as an update of the model that it started from; load weights before "
                "distribute(), or also load the optimizer's state dict"
            )
        self._initial = []

    def close(self) -> None:
        self._hooks.close()


def _sample(parameter: Tensor) -> Tensor:
    return local(parameter).flatten()[:SAMPLED_VALUES]
