"""Propagate hyperparameter changes, such as a scheduler's, to the inner optimizers.

A scheduler changes the user's optimizer, but a copy of it may take the steps, on this rank or on a
server. The trainer calls `update` before each step to pass the changes on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from torch import Tensor
from torch.optim import Optimizer

from ....encoding import decode, encode
from ..model.trained_parameters import (
    SCHEDULED_SETTINGS,
    ChangeDetector,
    changed_settings,
    settings_of,
    settings_to_json,
)
from ..protocol.rank_host import RankHost
from ..state_dict import as_bytes, as_tensor
from .nodes import LoopNode

if TYPE_CHECKING:
    from .gradient_log import GradientLog


class Hyperparameters:
    """The hyperparameters of this rank's worker, which it also sends to servers."""

    def __init__(self, optimizer: Optimizer, rank_host: RankHost, log: GradientLog | None) -> None:
        self.current = settings_of(optimizer)
        """The current hyperparameters of each of the user's parameter groups."""
        self._optimizer, self._log, self._host = optimizer, log, rank_host.host
        self._detector = ChangeDetector(optimizer)
        self._change_count = 0
        self._has_servers = bool(self._host.scheduler.method.server_count)
        self._sent_keys = set(SCHEDULED_SETTINGS)
        """The keys sent to servers. Another key is added only once the script changes it, because
        it may be a counter that the server's optimizer maintains itself."""

    @property
    def _worker(self) -> LoopNode:
        return cast(LoopNode, self._host.scheduler.nodes[self._host.index])

    def update(self) -> None:
        """Pass on the changes made to the user's optimizer since the last call."""
        if self._detector.may_have_changed():
            settings = settings_of(self._optimizer)
            if settings != self.current:
                self._change_to(settings)
        if self._has_servers and not self._worker.settings:  # Nothing has been sent to them yet.
            self._change_to(self.current)

    def encoded(self) -> Tensor:
        return as_tensor(encode(self.current))

    def adopt(self, encoded: Tensor) -> None:
        """Use the hyperparameters that another rank `encoded`, until the next `update`."""
        settings = decode(as_bytes(encoded))
        self._detector = ChangeDetector(self._optimizer)
        if settings != self.current:
            self._change_to(settings)

    def _change_to(self, settings: list[dict[str, Any]]) -> None:
        changed = changed_settings(self.current, settings)
        self.current = settings
        with self._host.lock:
            self._retune(changed)
            if self._log is not None:
                self._log.write_settings_change(changed, self._worker.settings)
        self._change_count += 1

    def _retune(self, changed: Sequence[Mapping[str, Any]]) -> None:
        """Apply changes to the worker's optimizer and to the settings that it sends to servers."""
        worker = self._worker
        if self._has_servers:
            self._sent_keys.update(*changed)
            worker.settings = settings_to_json(self.current, self._sent_keys).encode()
        if self._log is not None:
            self._host.retune(changed, self._change_count)  # This also journals the change.
        elif worker._optimizer is not None:  # An optimizer created later gets the current values.
            worker._optimizer.retune(changed)

    def restore(self, changed: list[Mapping[str, Any]]) -> None:
        """After a load, reread the hyperparameters and apply `changed` to the inner optimizers."""
        self.current = settings_of(self._optimizer)
        with self._host.lock:
            self._retune(changed)
