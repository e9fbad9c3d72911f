"""All-reduce of 100 MB across two processes: gloo compared with `node.all_reduce`.

`node.all_reduce` is timed both on the separate tensors that autograd returns, and on a flat vector
into which they are first copied.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from typing import ClassVar

from benchmarks.baselines import floor, gloo
from benchmarks.common import ours
from benchmarks.common.figures import Part
from benchmarks.common.groups import Group
from benchmarks.common.workloads import RandomData
from offbeat.core.method import Method
from offbeat.core.node import Node


@dataclass(frozen=True, kw_only=True)
class Mean(Method):
    """Averages gradients and discards the result.

    Args:
        joined: whether to flatten each gradient into a vector first.
    """

    joined: bool = False

    synchronous: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        await node.all_reduce(gradient.vector if self.joined else gradient)


def measure(*, rounds: int, quick: bool) -> list[Part]:
    network, steps = ("small_matrix", 5) if quick else ("matrix", 12)
    problem = RandomData(network=network, batch_size=1, samples=64)
    count = sum(parameter.numel() for parameter in problem.model().parameters())
    part = Part(name="mean", title=f"All-reduce of {count * 4 / 1e6:.0f} MB across 2 processes, ms")
    with (
        Group(gloo.all_reduce, count) as rival,
        Group(floor.copy, count, size=1) as copies,
    ):
        for _ in range(rounds):
            part.add("a copy, one process", 1e3 * statistics.median(copies.burst(steps)))
            part.add("gloo all_reduce", 1e3 * statistics.median(rival.burst(steps)))
            for name, joined in (("node.all_reduce", False), ("node.all_reduce, vector", True)):
                run = ours.run(Mean(joined=joined), problem, steps=steps)
                part.add(name, 1e3 * statistics.median(ours.together_seconds(run)))
    part.notes.append(
        "node.all_reduce: from the end of the slower worker's gradient until both begin the next"
    )
    part.compare(
        "node.all_reduce / gloo",
        part.median("node.all_reduce") / part.median("gloo all_reduce"),
        0.25,
    )
    return [part]
