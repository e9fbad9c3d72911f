"""Save and load the training state of one rank inside a `distribute` block."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer

from ...core.node import Node
from .gradients import UserGradients
from .hyperparameters import Settings
from .protocol.rank_host import RankHost
from .state_dict import packed, require_one_save, unpacked
from .trained_parameters import Trained


@dataclass(kw_only=True)
class Checkpoints:
    """Implements `state_dict` and `load_state_dict` of a `DistributedOptimizer`."""

    local: RankHost
    trained: Trained
    optimizer: Optimizer
    """The wrapped optimizer."""
    settings: Settings
    gradients: UserGradients
    is_recorded: bool
    new_nodes: Callable[[], list[Node]]
    """Creates this rank's nodes from the module and the wrapped optimizer."""
    restart: Callable[[], None]
    """Starts replaced nodes and loads the worker's parameters into the module."""
    ending_on_error: Callable[..., AbstractContextManager[None]]
    """Ends training on this rank if its block raises `RunError`."""

    def __post_init__(self) -> None:
        self.stepping: AbstractContextManager[Any] = nullcontext()
        """Entered while the training loop drives the nodes."""

    def collective(self) -> AbstractContextManager[Any]:
        """Return the context in which this rank runs other collectives."""
        return nullcontext()

    def live_state(self) -> Any:
        """Return the value of `DistributedOptimizer.state`."""
        return self.optimizer.state

    def save(self, *, exact: bool | None = None) -> dict[str, Any]:
        local = self.local
        with self.ending_on_error(bears_loss=True), local.quiescence.standstill("state_dict()"):
            return packed(local, self.settings.now, self.optimizer, self.gradients.scaled_steps)

    def load(self, state_dict: Mapping[str, Any]) -> None:
        if self.is_recorded:
            raise ValueError("a recorded job cannot be resumed; call distribute() without record")
        local, groups = self.local, self.optimizer.param_groups
        saved = unpacked(state_dict, local.channel, self.optimizer)
        restored = local.checkpointer.restored(self.new_nodes(), saved)
        with self.ending_on_error():
            require_one_save(local.channel, state_dict)
        with self.ending_on_error(), local.quiescence.standstill("load_state_dict()"):
            for group, settings in zip(groups, state_dict["param_groups"], strict=True):
                group.update(settings)
            local.checkpointer.replace(restored)
            # A scheduler may have changed them between the last step and the save.
            self.settings.restore(state_dict["changed"])
        self.gradients.scaled_steps = state_dict["scaled_steps"]
        self.restart()
