"""Optimizer state in the form that checkpoints store.

Saving a node calls `of` for its inner optimizer and for each outer one. Resuming builds new
optimizers and calls `restore` on them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ..util.errors import CaptureError
from .flat_optimizer import OuterOptimizer, ParameterOptimizer


class ExternalOptimizer(ParameterOptimizer, ABC):
    """An inner optimizer that converts its own state, because the user's optimizer holds it."""

    @abstractmethod
    def capture(self) -> OptimizerState: ...

    @abstractmethod
    def restore(self, state: OptimizerState) -> None: ...


@dataclass(frozen=True, kw_only=True, eq=False)
class OptimizerState:
    """An optimizer's hyperparameters and per-parameter state."""

    groups: tuple[dict[str, Any], ...]
    """The hyperparameters of each parameter group."""
    buffers: tuple[Any, ...]
    """Each parameter's state, or None, in the order of the groups."""
    own: Any
    """The result of `state_dict()` if the optimizer's class overrides it, and otherwise None."""
    base_rates: tuple[Any, ...]
    """Each group's learning rate before it is multiplied by `scale`."""
    scale: float
    """The current learning rate factor, such as a schedule's."""

    @classmethod
    def of(cls, optimizer: ParameterOptimizer, *, with_attributes: bool = True) -> OptimizerState:
        """Capture an optimizer. Without its attributes, the result only suits a checksum.

        Raises:
            CaptureError: if a part of its state cannot be saved.
        """
        if isinstance(optimizer, ExternalOptimizer):
            return optimizer.capture()
        inner = optimizer.inner
        if optimizer.attributes is None and optimizer.has_extra_state:
            raise CaptureError(
                f"{type(inner).__name__} has state not tied to a parameter, which cannot be saved"
            )
        groups = [{k: v for k, v in g.items() if k != "params"} for g in inner.param_groups]
        state = cls(
            groups=tuple(groups),
            buffers=optimizer.states(),
            own=inner.state_dict() if type(inner).state_dict is not Optimizer.state_dict else None,
            base_rates=tuple(optimizer._base_rates),
            scale=optimizer._scale,
        )
        attributes = (
            optimizer.attributes.save() if with_attributes and optimizer.attributes else None
        )
        if attributes is None:
            return state
        state = replace(state, buffers=(None,) * len(state.buffers))  # The attributes have them.
        return UserOptimizerState(**vars(state), attributes=attributes)

    def restore(self, optimizer: ParameterOptimizer) -> None:
        """Load this state into `optimizer`.

        Raises:
            CaptureError: if the number of groups or parameters differs.
        """
        if isinstance(optimizer, ExternalOptimizer):
            optimizer.restore(self)
            return
        inner = optimizer.inner
        current = optimizer.states()
        if (len(inner.param_groups), len(current)) != (len(self.groups), len(self.buffers)):
            raise CaptureError(
                f"the saved optimizer state has {len(self.groups)} groups and {len(self.buffers)} "
                f"parameters; expected {len(inner.param_groups)} and {len(current)}"
            )
        self._load(optimizer)
        for group, saved in zip(inner.param_groups, self.groups, strict=True):
            group.update(saved)
        optimizer._base_rates = list(self.base_rates)
        optimizer._scale = self.scale
        optimizer.has_stepped = True

    def _load(self, optimizer: ParameterOptimizer) -> None:
        if self.own is not None:
            optimizer.inner.load_state_dict(self.own)
        else:
            # `load_state_dict` would cast every state tensor to the parameter's dtype.
            optimizer.load_states(self.buffers)


@dataclass(frozen=True, kw_only=True, eq=False)
class UserOptimizerState(OptimizerState):
    """The state of an optimizer class of the user's, which may keep it in any attribute."""

    attributes: Any
    """The result of `SavedAttributes.save`."""

    def _load(self, optimizer: ParameterOptimizer) -> None:
        if optimizer.attributes is None:
            raise CaptureError(f"the saved state is not that of {type(optimizer.inner).__name__}")
        if self.own is not None:
            optimizer.inner.load_state_dict(self.own)
        optimizer.attributes.load(self.attributes)


@dataclass(frozen=True, kw_only=True, eq=False)
class OuterState:
    """The saved parameters and optimizer state of an `OuterOptimizer`."""

    vector: Tensor
    optimizer: OptimizerState

    @classmethod
    def of(cls, outer: OuterOptimizer) -> OuterState:
        return cls(vector=outer.parameters, optimizer=OptimizerState.of(outer._optimizer))

    def restore(self, outer: OuterOptimizer) -> None:
        outer.parameters.copy_(self.vector)
        (buffers,) = self.optimizer.buffers  # An outer optimizer has a single parameter.
        device = outer.parameters.device
        # Move the state to this optimizer's device, because the saved run may have differed in
        # whether it offloaded the outer state to the CPU. Scalars, such as step counts, stay.
        moved = buffers and {
            key: value.to(device) if isinstance(value, Tensor) and value.dim() else value
            for key, value in buffers.items()
        }
        replace(self.optimizer, buffers=(moved,)).restore(outer._optimizer)
