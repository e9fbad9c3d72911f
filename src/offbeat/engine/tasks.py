"""The coroutines of a node, as scheduled tasks."""

from __future__ import annotations

import contextlib
from collections.abc import Coroutine, Generator
from dataclasses import dataclass
from typing import Any

from ..core.node import Node
from ..core.suspensions import Suspension


class Task(Suspension[Any]):
    """A node's coroutine: a role, or a background task that a role has started."""

    __slots__ = (
        "coroutine",
        "fresh",
        "id",
        "is_role",
        "name",
        "node",
        "outcome",
        "waiting",
        "watchers",
    )

    def __init__(
        self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any], id: int, is_role: bool
    ) -> None:
        self.is_role = is_role
        self.node = node
        self.name = name
        self.coroutine = coroutine
        self.id = id
        """The order in which the node started its tasks. Task 0 is its main role."""
        self.fresh = True
        """Whether the task has not yet received, sent or started anything in its current round."""
        self.waiting: Any = None
        """The request that the task is suspended on, if any."""
        self.outcome: tuple[Any, BaseException | None] | None = None
        """The result and exception, once the task has ended."""
        self.watchers: list[Task] = []
        """The tasks that await this one."""

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self)

    def __reduce__(self) -> tuple[Any, ...]:
        # A running coroutine cannot be copied with a node's state, so it becomes None.
        return (type(None), ())

    def __str__(self) -> str:
        return f"background task {self.name}"

    def close(self) -> None:
        # `close` raises RuntimeError if the role catches GeneratorExit and keeps running.
        with contextlib.suppress(RuntimeError):
            self.coroutine.close()

    def describe(self) -> str:
        return f"node {self.node.rank} ({self.name}) is waiting for {self.waiting}"


@dataclass(frozen=True, eq=False)
class Finished(Suspension[Any]):
    """A stand-in for a completed task. Awaiting it returns the task's result."""

    result: Any
