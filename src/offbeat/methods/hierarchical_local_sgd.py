"""Hierarchical Local SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from ..core.node import Node
from ..util.arguments import require_at_least
from .local_sgd import LocalSGD, agrees


@dataclass(frozen=True, kw_only=True)
class HierarchicalLocalSGD(LocalSGD):
    """Hierarchical Local SGD: frequent averaging within groups, infrequent global averaging.

        Each step: x_i <- x_i - lr * g_i(x_i)
        Every H steps, within i's group G: x_i <- mean_{j in G} x_j
        Every H H_b steps, over all workers: x_i <- mean_j x_j

    A group consists of consecutive ranks, such as the workers on one machine. The last group may be
    smaller. H_b = 1, or a single group, recovers Local SGD.

    Args:
        local_steps: H, the number of local steps between averaging rounds.
        block_steps: H_b. Every H_b-th averaging round is global.
        group_size: Number of workers per group.

    Roles: worker. Messages: all-reduce.
    Reference: Lin et al., "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020, appendix.
    Differences: inner optimizer state, such as momentum, is local to each worker, as in PyTorch's
    PostLocalSGDOptimizer. PyTorch's HierarchicalModelAverager counts from 0, so it averages
    globally after step 1 and then runs one step later than this method. Initialize its `step` to 1
    to match.
    """

    local_steps: int = 4
    block_steps: int = 4
    group_size: int = 2

    fixed_membership: ClassVar[str | None] = "its groups have fixed ranks; use LocalSGD"
    serial: ClassVar[dict[str, Any] | None] = {"local_steps": 1}
    supports_replicas: ClassVar[bool] = True
    _averages_in_groups: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_at_least(1, block_steps=self.block_steps, group_size=self.group_size)

    async def step(self, node: Node) -> None:
        await super().step(node)  # Also averages over all workers, if `agreed` returns True.
        if (node.round + 1) % self.local_steps == 0 and not agrees(self, node):
            node.load(await node.all_reduce(node.parameters, group=self.group_of(node)))

    def group_of(self, node: Node) -> range:
        """Return the ranks that this worker averages with every H steps."""
        first = node.rank // self.group_size * self.group_size
        return node.workers[first : first + self.group_size]

    def agreed(self, round: int) -> bool:
        return (round + 1) % (self.local_steps * self.block_steps) == 0
