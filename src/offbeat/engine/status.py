"""Status reports and node snapshots of a running process."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

from ..core.node import Node


class _SharedTensors(TorchFunctionMode):
    """Makes `deepcopy` copy everything but tensors."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return args[0] if func is Tensor.__deepcopy__ else func(*args, **(kwargs or {}))


@dataclass(eq=False)
class Snapshot:
    """A copy of a node's parameters and method state, for evaluation."""

    rank: int
    is_server: bool
    parameters: Tensor
    states: dict[type, Any]

    @classmethod
    def of(cls, node: Node, *, clone: bool = True) -> Snapshot:
        """Without `clone`, the snapshot may share the node's memory, and change along with it."""
        with nullcontext() if clone else _SharedTensors():
            states = copy.deepcopy(node.states)  # This also replaces background tasks by None.
        # Parameters are transferred to the evaluating device through the CPU.
        parameters = node.parameters.to("cpu", copy=clone)
        return cls(node.rank, node.is_server, parameters, states)

    def state[S](self, state_type: type[S]) -> S:
        if state_type not in self.states:
            self.states[state_type] = state_type()
        return self.states[state_type]


@dataclass(kw_only=True)
class Status:
    """The status that a running process reports.

    From the statuses of all processes, the coordinator of a run detects that it has finished,
    paused or deadlocked: all are idle, and every message that was sent has been received.
    """

    idle: bool
    """Whether no gradient or backend reduction is pending, and no sleeping task will wake."""
    parked: bool
    """Whether a worker is waiting for a gradient that the budget does not allow."""
    stuck: bool
    """Whether a worker is waiting for anything else."""
    waiting: list[str]
    """A description of each waiting task, for the error message of a deadlock."""
    sent: dict[tuple[int, int], int]
    received: dict[tuple[int, int], int]
    """Message counts, by sender and receiver."""
    rounds: dict[int, int]
    """The current or next round of each local worker."""
    pausing: int | None
    """The ID of the request to pause workers between rounds, or None if there is none."""
    paused: set[int]
    """The ranks of the paused workers."""
    computed: int
    """The number of gradients computed."""
    latest: int = 0
    """When the last gradient was computed, in nanoseconds since the run began."""
    steps: int
    bytes_sent: int
    departed: set[int]
