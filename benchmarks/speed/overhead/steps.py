"""Communication overhead of synchronous steps, compared with DDP and decent-dp.

Each process also holds a second model, which it trains without communication. Bursts of these local
steps alternate with bursts of distributed steps, and the overhead is the difference in step time.
Blocks in which the machine was disturbed are excluded (see `common/blocks.py`).

Both kinds of step run in the same process, because the same program's step time differs
persistently from one process to another.
"""

from __future__ import annotations

import functools
import importlib.util
import random
import statistics
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from benchmarks.baselines import decent, floor, gloo
from benchmarks.common import ours
from benchmarks.common.blocks import Life, counted, quiet, take
from benchmarks.common.figures import Part
from benchmarks.common.groups import Group
from benchmarks.common.workloads import RandomData
from offbeat.core.method import Method
from offbeat.methods import DPSGD, AllReduceSGD, StochasticGradientPush

METHODS: dict[str, Method] = {
    "AllReduceSGD": AllReduceSGD(),
    "DPSGD": DPSGD(),
    "StochasticGradientPush": StochasticGradientPush(),
}
TOPOLOGIES = ("ring", "complete")
BLOCKS = {"mlp": 5, "lenet5": 15}
"""The number of blocks in a contestant's turn."""
STEPS = {"mlp": 5, "lenet5": 20}
"""The number of steps in a burst."""
SETTLING_STEPS = {"mlp": 10, "lenet5": 60}
"""The number of untimed steps at the start of each turn."""
TITLES = {"mlp": "MLP 784-2048-2048-10, batch 32", "lenet5": "LeNet-5, batch 32"}
RESAMPLED = 1000

ALONE = "a step alone"
Contest = dict[str, Group]


def measure(*, rounds: int, quick: bool) -> list[Part]:
    networks = ["lenet5"] if quick else list(STEPS)
    return [_measure(network, rounds, quick) for network in networks]


def _measure(network: str, rounds: int, quick: bool) -> Part:
    problem = RandomData(network=network)
    title = f"Communication overhead per step of {TITLES[network]}, 2 processes, ms"
    part = Part(name=f"steps of {network}", title=title)
    steps = 3 if quick else STEPS[network]
    shuffled = random.Random(0)
    with ExitStack() as stack:
        contest = _start(problem, stack)
        lives: dict[str, Life] = {name: [] for name in contest}
        for _ in range(rounds):
            for name in shuffled.sample(list(contest), len(contest)):
                if not quick:
                    contest[name].burst(SETTLING_STEPS[network])
                lives[name] += take(contest[name], 1 if quick else BLOCKS[network], steps)
    part.rounds = {ALONE: [block.alone for block in quiet(lives.values())]}
    for name, life in lives.items():
        part.rounds[name] = [block.added for block in quiet([life])]
    part.notes.append(counted(lives.values()))
    if not any(name.startswith("decent-dp") for name in lives):
        part.notes.append("decent-dp is not installed: skipped")
    _compare(part)
    return part


def _start(problem: RandomData, stack: ExitStack) -> Contest:
    """Start every contestant's processes, which stay suspended until its turn."""

    def loops(contestant: Callable[..., Any], *settings: Any) -> Group:
        beside = functools.partial(floor.alone, problem=problem)
        return stack.enter_context(Group(contestant, problem, *settings, beside=beside))

    contest: Contest = {"DDP": loops(gloo.ddp)}
    if importlib.util.find_spec("decent_dp"):
        for topology in TOPOLOGIES:
            contest[f"decent-dp, {topology}"] = loops(decent.decent_dp, topology)
    for name, method in METHODS.items():
        contest[name] = loops(ours.loop, method)
    return contest


def _compare(part: Part) -> None:
    medians = {name: part.median(name) for name in part.rounds}
    again = list(_resampled(part))

    def compare(what: str, rival: str, target: float | None) -> None:
        part.compare(
            f"{what} / {rival}",
            medians[what] / medians[rival],
            target,
            also=[others[what] / others[rival] for others in again],
        )

    compare("AllReduceSGD", "DDP", 0.25)
    peers = [name for name in medians if name.startswith("decent-dp")]
    if peers:
        best = min(peers, key=part.median)
        for name in ("DPSGD", "StochasticGradientPush"):
            compare(name, best, 0.4)


def _resampled(part: Part) -> Iterator[dict[str, float]]:
    """Yield bootstrap samples of the medians, by resampling the blocks."""
    drawn = random.Random(0)
    for _ in range(RESAMPLED):
        yield {
            name: statistics.median(drawn.choices(values, k=len(values)))
            for name, values in part.rounds.items()
        }
