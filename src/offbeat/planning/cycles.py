"""Find the period of a method's communication, so that measurements cover whole periods.

The period is observed in a small dry run, so this also works for the user's own methods.
"""

from __future__ import annotations

import contextlib
import inspect
import math
from collections import defaultdict
from collections.abc import Awaitable
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from torch import Tensor

from ..cluster import Cluster, Constant
from ..core.method import Method
from ..core.node import Node
from ..core.suspensions import Group
from ..methods import SparseLoCo, StreamingDiLoCo
from ..methods.capabilities import FIXED_INTERVAL_METHODS, is_one_of
from ..tensors.parameters import Dense
from ..topology import Topology
from ..util.plain_classes import part_cache
from .dry_run import DryRun, largest_setting, settings_of

MAX_PROBE_STEPS = 1 << 14
"""The most steps that are simulated to find a period."""


@dataclass(frozen=True)
class Cycle:
    """Communication repeats every `period` gradients, after the first `warmup`."""

    warmup: int
    period: int


def merge_local_steps(method: Any) -> tuple[Method, tuple[int, ...]]:
    """Replace consecutive steps without communication by one long step, with the same timing.

    Subclasses are left unchanged, because they may communicate at other steps.

    Returns:
        The method to simulate, and the number of steps that each of its gradients represents,
        as a pattern that repeats. `DiLoCo(local_steps=50)` gives `DiLoCo(local_steps=1), (50,)`.
    """
    if type(method) is SparseLoCo:
        method = replace(method, outer_warmup=0)  # Predictions are for the steps after warm-up.
    if is_one_of(method, FIXED_INTERVAL_METHODS):
        return replace(method, local_steps=1), (method.local_steps,)
    if type(method) is StreamingDiLoCo:
        fragments, overlap = method.fragments, method.overlap
        offsets = [p * method.local_steps // fragments for p in range(fragments + 1)]
        gaps = [end - start for start, end in pairwise(offsets)]
        if overlap < min(gaps):
            # Between the starts of two fragments, one gradient stands for the steps that overlap
            # with the transfer, and another for the rest.
            weights = tuple(steps for gap in gaps for steps in (overlap, gap - overlap) if steps)
            merged = replace(method, local_steps=len(weights), overlap=min(overlap, 1))
            has_equal_gaps = len(set(gaps)) == 1
            return merged, weights[: len(weights) // fragments] if has_equal_gaps else weights
    return method, (1,)


def cycle_of(method: Method, cluster: Cluster) -> Cycle:
    """Find a method's cycle by observing it on a few workers."""
    workers = fewest_workers(method, cluster.workers)
    try:
        hash(method)
    except TypeError:  # Bypass the cache for an unhashable method.
        cycle = inspect.unwrap(_observe_cycle)(method, workers)
    else:
        cycle = _observe_cycle(method, workers)
    period = cycle.period
    if not cluster.uniform:  # The rounds of a time-varying topology use different links.
        topologies = (value for _, value in settings_of(method) if isinstance(value, Topology))
        period *= math.lcm(*(topology.period(cluster.workers) or 1 for topology in topologies))
    # Extend the warm-up until a method that overlaps steps with transfers has filled its pipeline.
    return Cycle(max(cycle.warmup, 1 + 2 * largest_setting(method, "overlap")), period)


def fewest_workers(method: Method, workers: int) -> int:
    """Return the smallest number of workers, from 2 to `workers`, that the method accepts."""
    for count in range(2, workers):
        with contextlib.suppress(ValueError):
            method.validate(count)
            return count
    return workers


class _Probe(DryRun):
    """Records how worker 0 communicates after each of its gradients."""

    def __init__(self, method: Method, workers: int, gradients: int) -> None:
        cluster = Cluster(workers=workers, compute=Constant(seconds=1.0))
        super().__init__(method, cluster, gradients)
        self.operations: defaultdict[int, set[object]] = defaultdict(set)
        """The kinds of operation that worker 0 used, by its number of gradients at the time."""

    def send(self, node: Node, to: int, message: Any) -> None:
        if node.rank == 0:
            self.operations[node.requests].add("send")
        super().send(node, to, message)

    def all_reduce(
        self, node: Node, values: Dense, group: Group, tag: tuple[int, int]
    ) -> Awaitable[Tensor]:
        if node.rank == 0:
            # Tell all-reduces apart by their group and key, which `tag[0]` hashes, and by whether
            # they end in consensus.
            self.operations[node.requests].add((tag[0], self.method.agreed(node.round)))
        return super().all_reduce(node, values, group, tag)


@part_cache(maxsize=256)
def _observe_cycle(method: Method, workers: int) -> Cycle:
    """Simulate longer and longer runs until the second half of a run is periodic."""
    if workers == 1 and not method.server_count:
        return Cycle(0, 1)
    length = min(MAX_PROBE_STEPS, max(64, 6 * largest_setting(method)))
    while True:
        probe = _Probe(method, workers, length + 2)
        probe.complete()
        operations = [probe.operations[step + 1] for step in range(length)]
        second_half = operations[length // 2 :]
        exchanges = sum(map(bool, second_half))
        # A period must repeat at least three times in the second half.
        candidate_periods = range(1, length // 6 + 1) if exchanges else ()
        for period in candidate_periods:
            if second_half[period:] == second_half[:-period]:
                # The warm-up ends after the last step that breaks the pattern.
                first_half = range(length // 2)
                irregular = (k + 1 for k in first_half if operations[k] != operations[k + period])
                return Cycle(max(irregular, default=0), period)
        if exchanges >= 16 or length >= MAX_PROBE_STEPS:
            # Communication is random or absent. Use the mean interval.
            return Cycle(0, math.ceil(len(second_half) / exchanges) if exchanges else 1)
        length = min(MAX_PROBE_STEPS, 4 * length)
