"""A parameter server: push and pull of 100 MB, against one copy."""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from benchmarks.baselines import floor
from benchmarks.common import ours
from benchmarks.common.figures import Part
from benchmarks.common.groups import Group
from benchmarks.common.workloads import RandomData
from offbeat.core.node import Node
from offbeat.methods import AsyncSGD
from offbeat.methods.async_sgd import Pull, Push


@dataclass(frozen=True, kw_only=True)
class PushAndPull(AsyncSGD):
    """AsyncSGD whose server receives gradients and sends its parameters, but does not step."""

    async def serve(self, node: Node) -> None:
        worker, _ = await node.recv(Push)
        node.send(worker, Pull(node.parameters, node.version))


def measure(*, rounds: int, quick: bool) -> list[Part]:
    return [_exchanges(rounds, quick)]


def _exchanges(rounds: int, quick: bool) -> Part:
    network, steps = ("small_matrix", 5) if quick else ("matrix", 12)
    problem = RandomData(network=network, batch_size=1, samples=64)
    count = sum(parameter.numel() for parameter in problem.model().parameters())
    part = Part(
        name="push and pull",
        title=f"One worker and one server, {count * 4 / 1e6:.0f} MB of parameters, ms",
    )
    with Group(floor.copy, count, size=1) as copies:
        for _ in range(rounds):
            part.add("a copy", 1e3 * statistics.median(copies.burst(steps)))
            for name, method in (("push and pull", PushAndPull()), ("AsyncSGD", AsyncSGD())):
                run = ours.run(method, problem, workers=1, steps=steps)
                part.add(name, 1e3 * statistics.median(ours.gap_seconds(run)))
    part.notes.append(
        "time between consecutive gradients; AsyncSGD includes the server's optimizer step"
    )
    part.compare("push and pull / copy", part.median("push and pull") / part.median("a copy"), 4)
    return part
