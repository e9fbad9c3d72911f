"""The base class of optimizers that delegate to other optimizers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from torch.optim import Optimizer

from ..util.torch_private import OPTIMIZER_HOOKS, enable_hooks, hooks_of


class Wrapper(Optimizer, ABC):
    """An optimizer without groups or state of its own, such as `Combined` or `Delayed`.

    It supports hooks, `copy.deepcopy` and `pickle`. Subclasses implement `_save` and `_load`, and
    `state_dict` and `load_state_dict` run the registered hooks around them.
    """

    def __init__(self) -> None:
        # Optimizer.__init__ is skipped because it would create groups and state.
        enable_hooks(self)

    @abstractmethod
    def _save(self) -> dict[str, Any]: ...

    @abstractmethod
    def _load(self, state_dict: Mapping[str, Any]) -> None: ...

    def state_dict(self) -> dict[str, Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the state, including that of the wrapped optimizers."""
        for before in hooks_of(self, "state_dict", "pre"):
            before(self)
        saved = self._save()
        for after in hooks_of(self, "state_dict", "post"):
            saved = after(self, saved) or saved
        return saved

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Load the result of `state_dict`, or raise ValueError if it does not match."""
        saved = dict(state_dict)
        for before in hooks_of(self, "load_state_dict", "pre"):
            saved = before(self, saved) or saved
        self._load(saved)
        for after in hooks_of(self, "load_state_dict", "post"):
            after(self)

    def __getstate__(self) -> dict[str, Any]:
        # As in PyTorch, copies omit hooks and the `step` that a scheduler binds to the original.
        return {
            key: value for key, value in vars(self).items() if key not in (*OPTIMIZER_HOOKS, "step")
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        Wrapper.__init__(self)
