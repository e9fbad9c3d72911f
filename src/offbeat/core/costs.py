"""Report a method's work and message sizes to the simulator's timing model.

A simulation can train a small model while it times the messages as those of a larger *timed
model* (`Cluster.parameters`). A method needs `timed_model` only if its message sizes are not
proportional to the model's size, as with compression.

These functions have no effect in real runs, or on a cluster without timing settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Protocol

from torch import Tensor

from ..tensors.parameters import Layout
from .node import Node

Work = Literal["optimizer", "average", "compress", "decompress"]


class TimedModel(Protocol):
    """The model whose messages are timed, which may be larger than the trained model."""

    layout: Layout
    itemsize: int
    """Bytes per parameter."""

    def elements(self, count: int) -> int:
        """Return the number of parameters that `count` trained parameters represent."""
        ...

    def declare(self, tensor: Tensor, nbytes: int) -> None:
        """Time `tensor` as `nbytes` bytes when it is sent or all-reduced."""
        ...

    def partition(self, sizes: Sequence[int]) -> None:
        """Time a vector of any of these lengths as one of `len(sizes)` equal parts of the model."""
        ...


def timed_model(node: Node) -> TimedModel | None:
    """Return the timed model, or None if messages are timed at their actual size."""
    costs = getattr(node.runtime, "costs", None)
    return costs.model if costs is not None and costs.model.differs else None


def charge(node: Node, work: Work, elements: int | None = None) -> None:
    """Spend the cluster's time for one pass of `work` over `elements` (default: all) parameters.

    Inner optimizer steps and the averaging of received vectors are charged automatically.
    """
    costs = getattr(node.runtime, "costs", None)
    if costs is not None:
        costs.charge(node.rank, work, node.layout.size if elements is None else elements)
