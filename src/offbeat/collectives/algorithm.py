"""The interface of an all-reduce algorithm and its cost model.

Real runs execute an algorithm's messages (`run`). The simulator can instead compute the same result
directly (`mean`) and take its timing from the cost model (`price`).

In this package, a *member* is one of the n nodes of the group, and d is the vector's length.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from ..core.messages import codec_of, message
from ..core.node import Node
from ..core.suspensions import Group

Tag = tuple[int, int]
"""Identifies one collective: its key, and its sequence number among the calls with that key."""


@message
class Chunk:
    """The message of an all-reduce. Its tag tells concurrent collectives apart."""

    values: Tensor  # about (d / n,), or (d,) where whole vectors are passed
    key: int
    sequence: int

    @property
    def tag(self) -> Tag:
        return (self.key, self.sequence)


class LinkModel(Protocol):
    """A network of identical links, as seen by a cost model. Times are in nanoseconds."""

    def transfer(self, source: int, to: int, size: int, now: int) -> tuple[int, int]:
        """Schedule a message of `size` bytes, and return its start and arrival times."""
        ...

    def ring(
        self, hosts: Sequence[int], entered: Sequence[int], sizes: Sequence[int], rounds: int
    ) -> NDArray[np.int64]:
        """Forward chunks of `sizes` bytes `rounds` times, and return when each member finishes."""
        ...


@dataclass(frozen=True, kw_only=True)
class CollectiveCost:
    """The modelled cost of a collective for each member.

    Args:
        finished: Completion time of each member, in nanoseconds.
        sent: Bytes sent by each member.
        first_to: Group index of each member's first destination, which the trace shows.
    """

    finished: Sequence[int]
    sent: Sequence[int]
    first_to: Sequence[int]


@dataclass(frozen=True, kw_only=True)
class Algorithm:
    """An all-reduce algorithm.

    Args:
        run: Coroutine that each member runs. Its input must not change until it returns.
        mean: Computes a result bitwise identical to `run` from the inputs in group order.
        price: Models the times and bytes of `run` on otherwise idle links, given an example tensor
            (d,) and the members' hosts and start times in nanoseconds.
        seconds: Closed-form time until the last member finishes if all start together, given the
            group size, the full message size in bytes, the latency and the bandwidth.
        in_step: Whether `price` is exact only if all members start together.
    """

    run: Callable[[Node, Tensor, Group, Tag], Coroutine[Any, Any, Tensor]]
    mean: Callable[[Sequence[Tensor]], Tensor]
    price: Callable[[LinkModel, Sequence[int], Sequence[int], Tensor], CollectiveCost]
    seconds: Callable[[int, float, float, float], float]
    in_step: bool = False


def message_size(values: Tensor, count: int | None = None) -> int:
    """Return the size in bytes of a message with `count` elements (default: all)."""
    count = values.numel() if count is None else count
    overhead = codec_of(Chunk).size(Chunk(values.reshape(-1)[:0], 0, 0))
    return overhead + count * values.element_size()


def mean_in_order(values: Sequence[Tensor]) -> Tensor:
    """Return the mean, summed in order: (((x_0 + x_1) + x_2) + ...) / n."""
    total = values[0].detach().clone()
    for value in values[1:]:
        total += value
    return total.div_(len(values)) if len(values) > 1 else total
