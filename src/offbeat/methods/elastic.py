"""The `min_workers` option of methods that are built on all-reduce.

This module validates the option. If it is set, the runtime provides `node.elastic`, which runs the
worker's rounds and retries an all-reduce among the remaining workers when one fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from ..core.method import Holder, Method
from ..core.node import Node
from ..tensors.vectors import are_finite
from ..util.fields import FRACTIONAL, OMIT_DEFAULT


@dataclass(frozen=True, kw_only=True)
class ElasticMethod(Method):
    """Base class for synchronous methods that can continue when workers leave and join.

    The method must communicate only through collectives over all workers, started from `step`.
    A worker that joins continues from a copy of a peer's state.

    Args:
        min_workers: Continue while at least this many workers are available, and let workers
            join. By default, all workers are required.
    """

    min_workers: int | None = field(default=None, metadata=OMIT_DEFAULT | FRACTIONAL)

    synchronous: ClassVar[bool] = True
    fixed_membership: ClassVar[str | None] = None
    """The reason why a subclass does not support `min_workers`, if it does not."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.min_workers is not None:  # Override these class variables on the frozen instance.
            object.__setattr__(self, "survives_loss", True)
            # Do not share one copy of the parameters: a failure during a step would corrupt it.
            object.__setattr__(self, "replicated", False)
            object.__setattr__(self, "supports_replicas", False)

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.min_workers is None:
            return
        if self.fixed_membership:
            raise ValueError(
                f"{type(self).__name__} does not support min_workers: {self.fixed_membership}"
            )
        if not 1 <= self.min_workers <= workers:
            raise ValueError(
                f"min_workers is {self.min_workers}; it must be from 1 to the number of workers, "
                f"{workers}"
            )

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        return super().model(self._contributors(nodes))

    def _contributors(self, nodes: Sequence[Holder]) -> Sequence[Holder]:
        """Return the workers to evaluate. Under `min_workers`, those that diverged are left out."""
        if self.min_workers is None:
            return nodes
        return [node for node in nodes if are_finite(node.parameters)] or nodes

    async def _work(self, node: Node) -> None:
        """Run the worker's endless loop of `step` calls."""
        await (super()._work(node) if node.elastic is None else node.elastic.work(self.step))


def min_workers_of(method: Method) -> int | None:
    """Return the method's `min_workers`, or None if it is not elastic."""
    return method.min_workers if isinstance(method, ElasticMethod) else None


def supports_min_workers(method: Method) -> bool:
    """Return whether `min_workers` can be set on this method."""
    return isinstance(method, ElasticMethod) and not method.fixed_membership
