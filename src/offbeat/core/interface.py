"""What a node asks of the runtime that carries it; every runtime has these."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from torch import Tensor

from ..tensors.parameters import Dense
from .node import Node
from .suspensions import Gradient, Group, Receive, Started

R = TypeVar("R")


class Runtime(Protocol):
    """What a node asks of the runtime that carries it."""

    def now(self, node: Node) -> float: ...
    def send(self, node: Node, to: int, message: Any) -> None: ...
    def poll(self, node: Node, wanted: Receive[Any]) -> tuple[int, Any] | None: ...
    def start(self, node: Node, name: str, coroutine: Coroutine[Any, Any, R]) -> Started[R]: ...
    def all_reduce(
        self, node: Node, values: Dense, group: Group, tag: tuple[int, int]
    ) -> Awaitable[Tensor]: ...
    def apply_mean(
        self, node: Node, gradient: Gradient, group: Group, tag: tuple[int, int]
    ) -> Awaitable[None]: ...
    def buffer(
        self, like: Tensor, size: int | None = None, at: int = 0, given: bool = False
    ) -> Tensor: ...
    def is_ready(self, x: Tensor) -> bool: ...
    def is_given(self, received: Tensor) -> bool: ...
    def join(self, pieces: Sequence[Tensor], read_only: bool = False) -> Tensor: ...
    def stepped(self, node: Node, staleness: int, mixes: int) -> None: ...


class SharedParameters(Protocol):
    """One vector that all workers of a machine change in place, without locks."""

    @property
    def vector(self) -> Tensor:
        """(d,)"""
        ...

    @property
    def version(self) -> int:
        """Optimizer steps that all workers together have made on it.

        To be set only while nobody makes one; several may, to the same number.
        """
        ...

    @version.setter
    def version(self, steps: int) -> None: ...

    def count(self, rank: int) -> None:
        """That worker has made a step."""
        ...
