"""Ringleader ASGD."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from ..core.node import Node
from .async_sgd import AsyncSGD, Pull, Push, require_one_server
from .malenia import Table


@dataclass
class Round:
    """The server's gradient tables for this round and the next."""

    table: Table = field(default_factory=Table)
    following: Table = field(default_factory=Table)
    due: list[int] = field(default_factory=list[int])
    """Once the table is complete, the workers that have not received new parameters yet."""

    def remove_due(self, workers: Sequence[int]) -> None:
        """Stop waiting for these workers, and begin the next round if none remain."""
        if self.due:
            self.due = [worker for worker in self.due if worker not in workers]
            if not self.due:
                self.table, self.following = self.following, Table()


@dataclass(frozen=True, kw_only=True)
class RingleaderASGD(AsyncSGD):
    """Ringleader ASGD: asynchronous steps that weight all workers equally and drop no gradient.

        Server, n times per round: x <- x - lr * mean_i G_i / B_i

    The server first collects gradients until every worker has an entry in its table: the sum G_i of
    its B_i gradients. From then on, each worker's next gradient is added, causes a step and gives
    that worker the new x. Its later gradients go to the next round's table. The delay is at most
    2n - 2. Workers that have failed or left are not awaited.

    A gradient is used in up to n steps. The trace records its staleness at the first.

    Roles: worker, server. Messages: Push, Pull (empty if the worker keeps its parameters).
    Reference: Maranjyan and Richtárik, "Ringleader ASGD: The First Asynchronous SGD with Optimal
    Time Complexity under Data Heterogeneity", ICLR 2026.
    Differences: a worker waits for the server's reply to each gradient.
    """

    unequal_rounds: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        harm = "complete their rounds with different gradients"
        require_one_server(self.servers, type(self).__name__, harm)

    def staleness_bound(self, workers: int) -> int | None:
        return 2 * workers - 2

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(Push)
        round = node.state(Round)
        # Stop waiting for workers that have departed.
        round.remove_due([rank for rank in round.due if rank != worker and not node.is_live(rank)])
        # A worker that has already caused its step of this round contributes to the next round.
        has_stepped = bool(round.due) and worker not in round.due
        table = round.following if has_stepped else round.table
        table.add(worker, push)
        if not round.due and round.table.is_complete(node):  # Collecting ends, and stepping begins.
            round.due = sorted(round.table.sums)
        if worker in round.due:
            round.table.apply(node)
            round.remove_due([worker])
            node.send(worker, Pull(node.parameters, node.version))
        else:  # An empty reply tells the worker to keep its parameters.
            node.send(worker, Pull(node.parameters[:0], push.taken_at))

    async def exchange(self, node: Node, gradient: Tensor, versions: Sequence[int]) -> None:
        node.send(node.server, Push(gradient, versions[0]))
        _, pull = await node.recv(Pull, source=node.server)
        if len(pull.parameters):
            node.load(pull.parameters, pull.version)
