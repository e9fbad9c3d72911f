"""The interface between the scheduler and a runtime.

A method's coroutine suspends with a request, such as for a gradient. The scheduler passes the
request to an executor, which resumes the task later. The simulator, real processes and replay each
have their own executor.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any

import torch
from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Gradient, GradientRequest, Group, Meet
from ..tensors.parameters import Dense
from .causes import Cause
from .tasks import Task


class TaskExecutor(ABC):
    """Decides when suspended tasks resume. This is all that the scheduler needs of a runtime."""

    observes_tasks = True
    """Whether to call `waited` and `resumed` whenever a task suspends and resumes."""
    needs_causes = True
    """Whether `resumed` needs to know which message resumed a task."""

    @abstractmethod
    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        """Start a gradient, and deliver it later with `Scheduler.resume(task, gradient)`.

        If the budget is exhausted, the task is never resumed. Copy the snapshot if it could change
        before the gradient is computed.
        """

    @abstractmethod
    def sleep(self, task: Task, seconds: float) -> None:
        """Resume the task after `seconds`."""

    @abstractmethod
    def meet(self, task: Task, meet: Meet) -> None:
        """Carry out a collective without messages between nodes, and resume the task after it."""

    @abstractmethod
    def next_round(self, task: Task) -> bool:
        """Return whether the worker may start another round. If not, it stays suspended."""

    def cancelled(self, task: Task, request: GradientRequest) -> None:
        """Called when a gradient request is cancelled."""

    def waited(self, task: Task) -> None:
        """Called when a node's main role suspends, except for a gradient or the next round."""

    def resumed(self, task: Task, cause: Cause | None) -> None:
        """Called with the cause when a task resumes or its await completes immediately."""

    def noticed(self, node: Node, peer: int) -> None:
        """Called when a node learns that a peer has departed, for recording in the journal."""

    def absence(self, rank: int) -> str:
        """Describe what happened to a departed node, as a phrase for error messages."""
        return "is gone"

    def watched(self, node: Node, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Return the coroutine to run for a new task: `coroutine` itself or a wrapper."""
        return coroutine


class Executor(TaskExecutor):
    """A task executor that is also its nodes' `Runtime`, as in the simulator and in replay.

    The methods from `buffer` on exist so that `Host` can avoid copies. Here they use plain memory.
    """

    @abstractmethod
    def all_reduce(
        self, node: Node, values: Dense, group: Group, tag: tuple[int, int]
    ) -> Awaitable[Tensor]:
        """Return the mean of `values` over a group. `tag` uniquely identifies the collective."""

    async def apply_mean(
        self, node: Node, gradient: Gradient, group: Group, tag: tuple[int, int]
    ) -> None:
        """Take an inner optimizer step with the mean of a group's gradients."""
        mean = await self.all_reduce(node, gradient.dense, group, tag)
        node._step(mean, (gradient.version,))

    def buffer(
        self, like: Tensor, size: int | None = None, at: int = 0, given: bool = False
    ) -> Tensor:
        """Allocate an uninitialized tensor like `like`, in memory that is efficient to send from.

        Args:
            size: the length of a flat tensor, or None for the shape of `like`.
            at: the tensor's element offset in the vector that `concatenate` will build.
            given: whether it will be sent to a single node and not accessed here again.
        """
        return torch.empty_like(like) if size is None else like.new_empty(size)

    def is_ready(self, x: Tensor) -> bool:
        """Return whether a tensor is in memory that is efficient to send from."""
        return False

    def is_given(self, received: Tensor) -> bool:
        """Return whether a received tensor can be modified and sent back without a copy."""
        return False

    def concatenate(self, pieces: Sequence[Tensor], read_only: bool = False) -> Tensor:
        """Concatenate flat tensors, without copying if their memory layout allows.

        With `read_only`, the caller must not modify the result.
        """
        return torch.cat(list(pieces))
