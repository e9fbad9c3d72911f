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
from .dry_run import largest_setting
from .prediction import Prediction
from .results import Suggestion

MAX_LOCAL_STEPS = 10_000
MAX_OVERLAP = 4
MAX_UNMERGED_GRADIENTS = 8192
"""The most gradients per period, over all workers, if every local step must be simulated."""


def suggest(
    deployment: Deployment, target: float, predict: Callable[[Method, Cluster], Prediction]
) -> list[Suggestion]:
    """Return the local steps, overlap or bandwidth for utilization `target`, ignoring faults."""
    method: Any = deployment.method
    cluster = without_faults(deployment.cluster)

    suggestions: list[Suggestion] = []
    if _has_integer_field(method, "local_steps"):
        limit = _local_steps_limit(method, cluster)
        suggestions.append(_suggest_setting(method, cluster, "local_steps", limit, target, predict))
    if _has_integer_field(method, "overlap"):
        limit = max(MAX_OVERLAP, largest_setting(method, "send_every"))
        overlap = _suggest_setting(method, cluster, "overlap", limit, target, predict)
        if overlap.reached and overlap.value > method.overlap:  # Report only a useful increase.
            suggestions.append(overlap)
    if is_baseline(method) and cluster.workers > 1 and math.isfinite(lowest_bandwidth(cluster)):
        suggestions.append(_suggest_bandwidth(cluster, target, functools.partial(predict, method)))
    return suggestions


def _suggest_setting(
    method: Any,
    cluster: Cluster,
    name: str,
    limit: int,
    target: float,
    predict: Callable[[Method, Cluster], Prediction],
) -> Suggestion:
    """Find the smallest value of the method's field `name` that reaches `target`.

    The search goes up to `limit`, or to the current value if that is larger.
    """
    accepts = functools.partial(_is_valid, method, cluster, name)
    current = getattr(method, name)
    minimum = 1 if name == "local_steps" else 0
    lowest = next(filter(accepts, range(minimum, current)), current)
    highest = next(filter(accepts, range(limit, current, -1)), current)
    predict_at = functools.cache(lambda value: predict(replace(method, **{name: value}), cluster))
    value = _smallest(predict_at, target, lowest, current, highest, accepts)
    return Suggestion(name, value, predict_at(value), predict_at(value).utilization >= target)


def _local_steps_limit(method: Any, cluster: Cluster) -> int:
    """Return the most local steps to try. Many are cheap only if they merge into one gradient."""
    if _is_valid(method, cluster, "local_steps", MAX_LOCAL_STEPS):
        _, steps_per_gradient = merge_local_steps(replace(method, local_steps=MAX_LOCAL_STEPS))
        if steps_per_gradient != (1,):
            return MAX_LOCAL_STEPS
    return min(512, MAX_UNMERGED_GRADIENTS // cluster.workers)


def _is_valid(method: Any, cluster: Cluster, name: str, value: int) -> bool:
    try:
        replace(method, **{name: value}).validate(cluster.workers)
    except ValueError:
        return False
    return True


def _has_integer_field(method: Method, name: str) -> bool:
    return name in {f.name for f in fields(method)} and type(getattr(method, name)) is int


def _smallest(
    predict_at: Callable[[int], Prediction],
    target: float,
    low: int,
    value: int,
    high: int,
    accepts: Callable[[int], bool],
) -> int:
    """Return the smallest integer from `low` to `high` that reaches `target`, or else `high`.

    The search starts at `value`. Each prediction narrows the range and gives a guess, and the next
    value is the nearest one that `accepts` allows.
    """
    best, attempts = high, 0
    while True:
        utilization = predict_at(value).utilization
        if utilization >= target:
            best, high = value, value - 1
        else:
            low = value + 1
        attempts += 1
        # Idle time per step is roughly inversely proportional to the setting.
        guess = math.ceil(value * (1 / utilization - 1) / (1 / target - 1))
        if attempts > 4:  # Guessing has not converged, so bisect.
            if predict_at(best).utilization < target:  # Even the largest value is not enough.
                return best
            guess = min(2 * low, (low + high) // 2)
        nearest = sorted(range(low, high + 1), key=lambda v, guess=guess: abs(v - guess))
        value = next(filter(accepts, nearest), -1)
        if value < 0:  # No value is left to try.
            return best


def _suggest_bandwidth(
    cluster: Cluster, target: float, predict: Callable[[Cluster], Prediction]
) -> Suggestion:
    """Find the bandwidth that the slowest link needs for `target`, scaling all links together.

    The secant method varies `cost`, the seconds per byte of that link. It starts from a very slow
    link, and speeds it up until 1 / utilization is near `aim`, which is just past the target.
    """
    lowest = lowest_bandwidth(cluster)
    predict_at = functools.cache(lambda cost: predict(scale_bandwidth(cluster, 1 / cost / lowest)))
    # At a cost of `unit`, sending one byte per parameter takes as long as computing a step.
    unit = mean_seconds(cluster.compute) / parameter_count(cluster)
    unlimited = predict_at(1e-9 * unit)
    if unlimited.utilization >= target:
        # 1 / utilization is convex in the seconds per byte, so secants approach from the slow side.
        aim = 1 / min(1.001 * target, (target + unlimited.utilization) / 2)
        previous, cost = 200 * unit / target, 100 * unit / target
        while predict_at(cost).utilization < target:
            rise = 1 / predict_at(previous).utilization - 1 / predict_at(cost).utilization
            step = (1 / predict_at(cost).utilization - aim) * (previous - cost) / max(rise, 1e-12)
            # Always make progress, and keep the cost positive.
            next_cost = min(0.999 * cost, cost - step) if step < cost else cost / 2
            previous, cost = cost, next_cost
        return Suggestion("bandwidth", 1 / cost, predict_at(cost), reached=True)
    return Suggestion("bandwidth", math.inf, unlimited, reached=False)
