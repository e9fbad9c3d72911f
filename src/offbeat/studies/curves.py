"""Functions of a run's learning curve that a study file can call, such as `time_to`."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from ..runs.directions import is_maximized
from ..runs.reaching import HOLD_EVALUATIONS, time_to_target
from .runners.base import Record
from .schema import unknown

_COST_METRICS = ("seconds", "samples", "steps", "epoch", "bytes")

FIT_SCORE = "fit_score"
FIT_SCORES = {FIT_SCORE: "loss", f"train_{FIT_SCORE}": "train_loss"}
"""The loss behind each fit score, which is the fraction of that loss that training has removed."""


def after_failure(record: Record, metric: str) -> float:
    """Return a metric of an unfinished run: the worst quality if it diverged, otherwise NaN."""
    if record.status != "diverged":
        return math.nan
    if is_maximized(metric, record.directions):
        return -math.inf
    is_loss = {"loss", "error", "perplexity"} & set(metric.split("_"))
    return math.inf if is_loss or metric in record.directions else math.nan


def column(record: Record, metric: str) -> NDArray[np.float64]:
    """Return a metric at every evaluation."""
    if metric in FIT_SCORES and record.history:
        losses = column(record, FIT_SCORES[metric])
        if losses[0] > 0:
            return 1 - losses / losses[0]
    if record.status == "ok" and not any(metric in row for row in record.history):
        raise unknown("metric", metric, (name for row in record.history for name in row))
    return np.array([row.get(metric, math.nan) for row in record.history])


def at(record: Record, metric: str, when: str, reaches: float, hold: int = 1) -> float:
    """Return `metric` at the moment when the metric `when` first `reaches` a value.

    For example, `at('seconds', 'accuracy', 0.9)` is the interpolated time to 90% accuracy. `when`
    must stay there for `hold` evaluations, or until the run ends or meets its budget's target.
    If it never does, a cost such as seconds is infinite and any other metric is NaN.
    """
    never = math.inf if metric in _COST_METRICS else math.nan
    if record.status == "failed" or not math.isfinite(reaches):
        return math.nan
    if record.status == "diverged":
        return after_failure(record, metric) if when in _COST_METRICS else never
    x, y = column(record, when), column(record, metric)
    # Count the evaluations up to the one that met the budget's target and so stopped the run.
    end = np.count_nonzero(~np.isnan(x[: record.until_target]))
    x, y = x[~np.isnan(x)], y[~np.isnan(x)]
    sign = 1 if when in _COST_METRICS or is_maximized(when, record.directions) else -1
    value = time_to_target(
        list(y), list(sign * x), sign * reaches, hold=hold, interpolate=True, stopped=int(end)
    )
    if value is None:
        return never if len(x) else math.nan
    return value


def time_to(record: Record, metric: str, target: float, hold: int = HOLD_EVALUATIONS) -> float:
    """Return the seconds until a metric reaches a target, with the rules of `at`."""
    return at(record, "seconds", metric, target, hold)


def cost_to_finish(runs: Sequence[tuple[float, float]], loss: float) -> float:
    """Return the cost of a run that ends at `loss`, given the cost and final loss of other runs.

    The loss is interpolated against the logarithm of the cost, and never extrapolated. The result
    is 0 if the cheapest run ends lower, and the largest cost if no run reaches the loss.
    """
    costs, losses = np.array(sorted(runs)).T
    if np.isnan([loss, *costs, *losses]).any():
        return math.nan
    if loss > losses[0] or loss == math.inf:
        return 0.0
    if loss < losses.min():
        return costs[-1]
    k = int(np.argmax(losses <= loss))  # The cheapest run that reaches the loss.
    if k == 0 or losses[k - 1] == math.inf:
        return costs[k]
    fraction = (loss - losses[k]) / (losses[k - 1] - losses[k])
    return costs[k] * (costs[k - 1] / costs[k]) ** fraction


def best(record: Record, metric: str) -> float:
    """Return the best value of a metric over all evaluations."""
    if record.status != "ok":
        return after_failure(record, metric)
    better = np.fmax if is_maximized(metric, record.directions) else np.fmin
    return better.reduce(column(record, metric))


def tail(record: Record, metric: str, count: int = 3) -> float:
    """Return the mean of a metric over the last evaluations."""
    if record.status != "ok":
        return after_failure(record, metric)
    return float(column(record, metric)[-count:].mean())


CURVE_FUNCTIONS: dict[str, Callable[..., float]] = {
    function.__name__: function for function in (at, time_to, best, tail)
}
