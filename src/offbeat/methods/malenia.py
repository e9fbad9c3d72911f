"""Malenia SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from ..collectives.algorithm import mean_in_order
from ..core.node import Node
from .async_sgd import AsyncSGD, Pull, Push, require_one_server


@dataclass
class Table:
    """The sum (d,) and the number of each worker's gradients."""

    sums: dict[int, Tensor] = field(default_factory=dict[int, Tensor])
    counts: dict[int, int] = field(default_factory=dict[int, int])
    unapplied: list[int] = field(default_factory=list[int])
    """The versions of the gradients that no step has used yet."""

    def add(self, worker: int, push: Push) -> None:
        before = self.sums.get(worker)
        self.sums[worker] = push.gradient.clone() if before is None else before + push.gradient
        self.counts[worker] = self.counts.get(worker, 0) + 1
        self.unapplied.append(push.taken_at)

    def is_complete(self, node: Node) -> bool:
        """Return whether every live worker has an entry."""
        return all(worker in self.sums or not node.is_live(worker) for worker in node.workers)

    def apply(self, node: Node) -> None:
        """Take a step with the mean of the workers' means."""
        means = [self.sums[worker] / self.counts[worker] for worker in sorted(self.sums)]
        node.apply(mean_in_order(means), taken_at=self.unapplied)
        self.unapplied = []


@dataclass(frozen=True, kw_only=True)
class MaleniaSGD(AsyncSGD):
    """Malenia SGD: each step weights all workers equally, however many gradients they deliver.

        Server, with B_i gradients from worker i: x <- x - lr * mean_i (1 / B_i) sum_b g_{i,b}(x)

    All workers keep computing gradients at the same x until each has delivered one. Every worker's
    data has the same weight, whatever its speed. A gradient of an older x is dropped, and its
    worker continues from the current x. Workers that have failed or left are not awaited.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Tyurin and Richtárik, "Optimal Time Complexities of Parallel Stochastic Optimization
    Methods Under a Fixed Computation Model", NeurIPS 2023.
    Differences: a step needs one gradient per worker; there is no larger, noise-dependent minimum.
    A worker finishes a stale gradient instead of being interrupted.
    """

    unequal_rounds: ClassVar[bool] = True
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        harm = "complete their rounds with different gradients"
        require_one_server(self.servers, type(self).__name__, harm)

    def staleness_bound(self, workers: int) -> int | None:
        return 0

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(Push)
        table = node.state(Table)
        if push.taken_at == node.version:
            table.add(worker, push)
        else:
            node.drop()  # Discard the stale gradient, but count its samples.
        if table.sums and table.is_complete(node):
            table.apply(node)
            table.sums, table.counts = {}, {}
        node.send(worker, Pull(node.parameters, node.version))
