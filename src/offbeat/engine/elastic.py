"""Connects the elastic protocol to a scheduler's tasks and node states.

With `min_workers`, a worker that joins gets the training state from a peer. `Participant`
(`collectives/elastic/worker.py`) implements that protocol. `ElasticWorker` supplies what it leaves
abstract: serializing and loading a node, and listing and cancelling its tasks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from torch import Tensor

from ..collectives.elastic import Participant, Request
from ..core.node import Node
from ..encoding import decode_apart
from ..util.errors import Diverged
from .node_state import NodeState, capture_apart, restore_training
from .scheduler import Scheduler
from .tasks import Task


class Companion(Protocol):
    """State outside the node that is sent along with it to a worker that joins."""

    def export(self, inline: float) -> tuple[bytes, list[Tensor]]:
        """Serialize the state with about `inline` bytes of tensors. Also return the others."""
        ...

    def accept(self, state: Any) -> None:
        """Load the decoded value, whose tensors are on the CPU."""
        ...


class ElasticWorker(Participant):
    """A worker's side of the `min_workers` protocol. Set `node.elastic` before its roles start."""

    companion: Companion | None = None
    ask_shards: Callable[[bool], bool] | None = None
    """A blocking logical OR over the processes of a sharded worker."""

    def __init__(
        self,
        scheduler: Scheduler,
        node: Node,
        send_request: Callable[[Request], None],
        joining: bool = False,
        members: Sequence[int] | None = None,
        slice_bytes: int | None = None,
    ) -> None:
        super().__init__(node, send_request, joining, members, slice_bytes)
        self.scheduler = scheduler

    def on_any_shard(self, condition: bool) -> bool:
        if self.ask_shards is None:
            return condition
        if (task := self.scheduler._current) is not None and task.is_role:
            return self.ask_shards(condition)
        # Background tasks run in a different order on each shard, so they cannot ask the others.
        if condition:
            raise Diverged(f"worker {self.node.rank} has non-finite values; restart it to rejoin")
        return False

    def export_state(self) -> tuple[bytes, list[Tensor]]:
        inline = self.slice_bytes or math.inf  # Tensors beyond this size are sent in slices.
        companion_data, companion_tensors = (
            self.companion.export(inline) if self.companion else (None, list[Tensor]())
        )
        data, tensors = capture_apart(self.node, inline, companion_data)
        return data, tensors + companion_tensors

    def allocate_state(self, data: bytes) -> tuple[tuple[NodeState, Any], list[Tensor]]:
        state, tensors = decode_apart(data, self.node.parameters.device)
        if self.companion is None:
            return (state, None), tensors
        node_state, companion_data = state  # `capture_apart` made a pair.
        companion_state, companion_tensors = decode_apart(companion_data, "cpu")
        return (node_state, companion_state), tensors + companion_tensors

    def import_state(self, data: tuple[NodeState, Any]) -> None:
        node_state, companion_state = data
        restore_training(self.node, node_state)
        if self.companion is not None:
            self.companion.accept(companion_state)

    def tasks(self) -> list[Task]:
        return [task for task in self.scheduler.tasks[self.node.rank] if not task.is_role]

    def cancel(self, task: Task) -> None:
        self.scheduler.cancel(task)
