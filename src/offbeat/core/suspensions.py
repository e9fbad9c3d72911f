"""The awaitable requests that a method makes through `Node`, and their results.

Awaiting a request suspends the method's coroutine (its *role*) and yields the request to the
scheduler. The runtime carries it out, in virtual or real time, and the scheduler then resumes the
coroutine with the result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from ..tensors.parameters import Dense, PiecewiseVector, SparseVector, Values
from .senders import Senders

Group = range | tuple[int, ...]
"""A collective's ranks, in ring order. The group of all workers is a range, which hashes fast."""


class Requester(Protocol):
    """The part of a `Node` that a request needs to detect a change of the parameters."""

    rank: int
    changes: int
    parameters: Tensor


class PeerLost(Exception):
    """Raised when an awaited peer has failed or left. `peer` is its rank."""

    def __init__(self, peer: int) -> None:
        super().__init__(f"node {peer} has failed or left")
        self.peer = peer


class Suspension[R]:
    """A request that a role awaits. The scheduler later resumes the role with its result."""

    __slots__ = ()

    def __await__(self) -> Generator[Any, Any, R]:
        return (yield self)


class Gradient:
    """A minibatch gradient, as returned by `await node.gradient()`.

    Args:
        values: the d gradient values: dense, sparse or one tensor per parameter.
        versions: the parameter version at which it was computed, one per shard.
        loss: the minibatch loss.
    """

    __slots__ = ("_sparse", "_values", "_vector", "loss", "versions")

    def __init__(self, values: Values, versions: tuple[int, ...], loss: float) -> None:
        self._values = values
        self._vector = values if isinstance(values, Tensor) else None
        self._sparse = values if isinstance(values, SparseVector) else None
        self.versions = versions
        self.loss = loss

    @property
    def vector(self) -> Tensor:
        """The gradient as a dense vector of shape (d,), built on first use if necessary."""
        if self._vector is None:
            assert not isinstance(self._values, Tensor)
            self._vector = self._values.dense()
        return self._vector

    @property
    def dense(self) -> Dense:
        """`vector` if it has been built; otherwise the unconcatenated tensors, if available."""
        if self._vector is not None:
            return self._vector
        return self._values if isinstance(self._values, PiecewiseVector) else self.vector

    def sparse(self) -> tuple[Tensor, Tensor]:
        """Return sorted int64 indices and values, both of shape (k,), covering all nonzeros.

        If the model produces sparse gradients (`nn.Embedding(sparse=True)`), these are their
        entries plus all entries of the dense parameters. Otherwise, and under `distribute`, they
        are the nonzero entries of `vector`.
        """
        if self._sparse is None:
            vector = self.vector
            indices = vector.nonzero().reshape(-1)
            self._sparse = SparseVector(size=len(vector), indices=indices, values=vector[indices])
        return self._sparse.indices, self._sparse.values

    @property
    def version(self) -> int:
        return self.versions[0]


@dataclass(slots=True, eq=False)
class GradientRequest(Suspension[Gradient]):
    """The request that `Node.gradient` returns."""

    node: Requester
    snapshot: Tensor
    """The point at which to compute the gradient. The runtime copies it if it could change."""
    batch: Tensor | None
    cancel_on: type | None
    step: int
    """The number of gradients that the node requested before this one."""
    versions: tuple[int, ...]
    changes: int
    """The node's `changes` counter at the time of the request."""

    def __await__(self) -> Generator[Any, Any, Gradient]:
        if self.node.changes != self.changes:
            raise RuntimeError(
                f"node {self.node.rank}'s parameters were changed between gradient() and its "
                "await; await node.gradient() where you call it"
            )
        return (yield self)

    def __str__(self) -> str:
        return "gradient()"


@dataclass(slots=True, eq=False)
class Reduction:
    """A pending all-reduce. Its operand is not copied, so it must not change before the await."""

    node: Requester
    operand: Tensor
    mean: Callable[[Tensor], Awaitable[Tensor]]
    """Starts the all-reduce of a tensor."""
    changes: int
    """The node's `changes` counter at the time of the call."""
    version: int
    """The operand's `_version`, PyTorch's count of in-place writes, at the time of the call."""

    def __await__(self) -> Generator[Any, Any, Tensor]:
        return self.mean(self._unchanged_operand()).__await__()

    def of_copy(self) -> Reduction:
        """Return the same reduction of a copy, so that the operand may change while it runs."""
        copy = self._unchanged_operand().detach().clone()
        return Reduction(self.node, copy, self.mean, self.changes, copy._version)

    def _unchanged_operand(self) -> Tensor:
        """Return the operand, or raise if it was written to directly or through the node."""
        if self.operand._version != self.version or (
            self.node.changes != self.changes and _share_storage(self.operand, self.node.parameters)
        ):
            raise RuntimeError(
                f"node {self.node.rank}: the input of all_reduce() was changed between the "
                "call and its await; await node.all_reduce(...) where you call it, or pass it "
                "to node.start() at once"
            )
        return self.operand


def _share_storage(x: Tensor, y: Tensor) -> bool:
    return x.untyped_storage().data_ptr() == y.untyped_storage().data_ptr()


@dataclass(slots=True, eq=False)
class Receive[M](Suspension[tuple[int, M]]):
    """The request that `Node.recv` returns. Its result is `(sender, message)`."""

    message_type: type[M]
    source: int | None
    tag: tuple[int, int] | None
    departures: bool = False
    """Whether to stop waiting when any peer departs."""
    senders: Senders | None = None
    """On a server, what counts the message."""

    def __await__(self) -> Generator[Any, Any, tuple[int, M]]:
        # The scheduler sends the result inside a list, and holds that list until the next
        # suspension. Pop the result, so that the list does not keep alive a message buffer that
        # the sender may be waiting to reuse.
        received = (yield self).pop()
        return received if self.senders is None else self.senders.add(received)

    def accepts(self, source: int, message: Any) -> bool:
        return (self.source is None or self.source == source) and (
            self.tag is None or message.tag == self.tag
        )

    def __str__(self) -> str:
        sender = "" if self.source is None else f", source={self.source}"
        return f"recv({self.message_type.__name__}{sender})"


@dataclass(slots=True, eq=False)
class Sleep(Suspension[None]):
    seconds: float

    def __str__(self) -> str:
        return f"sleep({self.seconds:g})"


@dataclass(slots=True, eq=False)
class Meet(Suspension[Tensor]):
    """An all-reduce of `values` that the runtime carries out without messages between nodes."""

    values: Tensor
    group: Group
    tag: tuple[int, int]

    def __str__(self) -> str:
        return f"all_reduce(group of {len(self.group)})"


class Started[R_co](Protocol):
    """A task returned by `Node.start`. Await it for the coroutine's result."""

    def __await__(self) -> Generator[Any, Any, R_co]: ...
