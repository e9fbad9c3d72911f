"""Fault injection: kill a process of a real run at a chosen await.

An external kill lands at an arbitrary point, usually during a gradient. A `FaultInjector` observes
every await of a node, so it can send SIGKILL at an exact point, such as node 2's 40th `recv`:

    OFFBEAT_CHAOS=2:recv:40 offbeat run --method ADPSGD --workers 4

`offbeat.testing.chaos.count_awaits` counts the awaits of each kind.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from ....collectives.algorithm import Chunk
from ....core.method import NextRound
from ....core.node import Node
from ....core.suspensions import GradientRequest, Meet, Receive, Sleep
from ....engine.tasks import Task
from ....system.children import kill_self

VARIABLE = "OFFBEAT_CHAOS"
"""The environment variable that selects the await, as `rank:kind:number`."""


class Await(StrEnum):
    """The kinds of operation that a role can await."""

    GRADIENT = "gradient"
    RECV = "recv"
    SLEEP = "sleep"
    ROUND = "round"
    """The start of a round, including the first."""
    COLLECTIVE = "collective"
    """A part of an all-reduce or a barrier."""
    TASK = "task"
    """A background task created with `node.start`."""


def kind_of(suspension: Any) -> Await | None:
    """Return the kind of an awaited object, or None if it is not a node operation."""
    if isinstance(suspension, Receive):
        return Await.COLLECTIVE if suspension.message_type is Chunk else Await.RECV
    return _KINDS.get(type(suspension))


_KINDS: dict[type, Await] = {
    GradientRequest: Await.GRADIENT,
    Sleep: Await.SLEEP,
    NextRound: Await.ROUND,
    Meet: Await.COLLECTIVE,
    Task: Await.TASK,
}


@dataclass(kw_only=True, eq=False)
class FaultInjector:
    """Kills the process when a node reaches a given await.

    Pass `watch` to the process's `Host`. The kill happens after the await starts and before it
    completes, so the role's earlier actions, including sends, have taken place.

    Args:
        rank: The node to observe. Awaits are counted across all of its roles.
        kind: The kind of await to count.
        number: The await at which to kill, counting from 1.
        strike: The action to take there. By default, sends SIGKILL to this process.
    """

    rank: int
    kind: Await
    number: int
    strike: Callable[[], None] = kill_self
    seen: int = 0

    def __post_init__(self) -> None:
        if self.rank < 0:
            raise ValueError(f"chaos: rank is {self.rank}; it must not be negative")
        if self.number < 1:
            raise ValueError(f"chaos: number is {self.number}; it must be at least 1")

    @classmethod
    def parse(cls, text: str) -> FaultInjector:
        """Parse `rank:kind:number`.

        Raises:
            ValueError: If `text` has any other format.
        """
        parts = text.split(":")
        kinds = [kind.value for kind in Await]
        if len(parts) != 3 or not (parts[0].isdecimal() and parts[2].isdecimal()):
            raise ValueError(
                f"{VARIABLE} is {text!r}; it must be rank:kind:number, such as 2:recv:40"
            )
        if parts[1] not in kinds:
            raise ValueError(
                f"{VARIABLE} is {text!r}: unknown await kind {parts[1]!r}; it must be one of "
                f"{', '.join(kinds)}"
            )
        return cls(rank=int(parts[0]), kind=Await(parts[1]), number=int(parts[2]))

    def __str__(self) -> str:
        return f"{self.rank}:{self.kind}:{self.number}"

    def watch(self, node: Node, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Wrap `coroutine` to count its awaits if it runs on the observed node."""
        return Watched(coroutine, self._count_await) if node.rank == self.rank else coroutine

    def _count_await(self, suspension: Any) -> None:
        if kind_of(suspension) is self.kind:
            self.seen += 1
            if self.seen == self.number:
                self.strike()


class Watched(Coroutine[Any, Any, Any]):
    """A coroutine wrapper that reports each awaited object before the scheduler receives it."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], see: Callable[[Any], None]) -> None:
        self._coroutine = coroutine
        self._on_await = see

    def send(self, value: Any) -> Any:
        suspension = self._coroutine.send(value)
        self._on_await(suspension)
        return suspension

    def throw(self, *error: Any) -> Any:
        suspension = self._coroutine.throw(*error)
        self._on_await(suspension)
        return suspension

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._coroutine.__await__()
