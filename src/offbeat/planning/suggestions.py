"""Search for the smallest setting with which a method reaches a target utilization."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from ..cluster import Cluster
from ..cluster.speeds import mean_seconds
from ..core.method import Method
from .clusters import lowest_bandwidth, parameter_count, scale_bandwidth, without_faults
from .cycles import merge_local_steps
from .deployment import Deployment, is_baseline
from .prediction import Prediction
from .results import Suggestion

MAX_LOCAL_STEPS = 10_000
MAX_OVERLAP = 4
MAX_UNMERGED = 8192
"""The most gradients per period, over all workers, if every local step must be simulated."""


def suggest(
    deployment: Deployment, target: float, predict: Callable[[Method, Cluster], Prediction]
) -> list[Suggestion]:
    """Return the local steps, overlap or bandwidth needed for `target`, without faults."""
    method: Any = deployment.method
    cluster = without_faults(deployment.cluster)

    def search(name: str, limit: int) -> list[Suggestion]:
        current = getattr(method, name)
        valid = (v for v in range(name == "local_steps", current) if accepts(name, v))
        lowest = next(valid, current)
        highest = next((v for v in range(limit, current, -1) if accepts(name, v)), current)
        at = functools.cache(lambda value: predict(replace(method, **{name: value}), cluster))
        value = _smallest(at, target, lowest, current, highest, lambda v: accepts(name, v))
        found = Suggestion(name, value, at(value), at(value).utilization >= target)
        return [found] if name == "local_steps" or (found.reached and value > current) else []

    def accepts(name: str, value: int) -> bool:
        try:
            replace(method, **{name: value}).validate(cluster.workers)
        except ValueError:
            return False
        return True

    found: list[Suggestion] = []
    if _has_count(method, "local_steps"):
        is_merged = accepts("local_steps", MAX_LOCAL_STEPS) and (
            merge_local_steps(replace(method, local_steps=MAX_LOCAL_STEPS))[1] != (1,)
        )
        unmerged = min(512, MAX_UNMERGED // cluster.workers)
        found += search("local_steps", MAX_LOCAL_STEPS if is_merged else unmerged)
    if _has_count(method, "overlap"):
        found += search("overlap", MAX_OVERLAP)
    if is_baseline(method) and cluster.workers > 1 and math.isfinite(lowest_bandwidth(cluster)):
        found.append(_bandwidth(cluster, target, functools.partial(predict, method)))
    return found


def _has_count(method: Method, name: str) -> bool:
    return name in {f.name for f in fields(method)} and type(getattr(method, name)) is int


def _smallest(
    at: Callable[[int], Prediction],
    target: float,
    low: int,
    value: int,
    high: int,
    accepts: Callable[[int], bool],
) -> int:
    """Return the smallest integer from `low` to `high` that reaches `target`, or else `high`."""
    best, attempts = high, 0
    while True:
        utilization = at(value).utilization
        if utilization >= target:
            best, high = value, value - 1
        else:
            low = value + 1
        attempts += 1
        # Idle time per step is roughly inversely proportional to the setting.
        guess = math.ceil(value * (1 / utilization - 1) / (1 / target - 1))
        if attempts > 4:
            if at(best).utilization < target:
                return best
            guess = min(2 * low, (low + high) // 2)
        nearest = sorted(range(low, high + 1), key=lambda v, guess=guess: abs(v - guess))
        if (value := next(filter(accepts, nearest), -1)) < 0:
            return best


def _bandwidth(
    cluster: Cluster, target: float, predict: Callable[[Cluster], Prediction]
) -> Suggestion:
    """Find the bandwidth of the slowest link, scaling all links together."""
    lowest = lowest_bandwidth(cluster)
    at = functools.cache(lambda cost: predict(scale_bandwidth(cluster, 1 / cost / lowest)))
    unit = mean_seconds(cluster.compute) / parameter_count(cluster)
    best = at(1e-9 * unit)
    if best.utilization >= target:
        # 1 / utilization is convex in the seconds per byte, so secants approach from the slow side.
        aim = 1 / min(1.001 * target, (target + best.utilization) / 2)
        before, cost = 200 * unit / target, 100 * unit / target
        while at(cost).utilization < target:
            rise = 1 / at(before).utilization - 1 / at(cost).utilization
            step = (1 / at(cost).utilization - aim) * (before - cost) / max(rise, 1e-12)
            before, cost = cost, min(0.999 * cost, cost - step) if step < cost else cost / 2
        return Suggestion("bandwidth", 1 / cost, at(cost), reached=True)
    return Suggestion("bandwidth", math.inf, best, reached=False)
