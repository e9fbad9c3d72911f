"""Attribute a step's time to its causes by removing them from the cluster one after another."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..cluster import Cluster
from .clusters import scale_bandwidth, scale_latency, without_faults, without_processing
from .prediction import Prediction

CAUSES: tuple[str, ...] = ("compute", "stragglers", "processing", "latency", "bandwidth", "faults")
_REMEDIES: dict[str, Callable[[Cluster], Cluster]] = {
    "faults": without_faults,
    "bandwidth": lambda cluster: scale_bandwidth(cluster, 1e9),
    "latency": lambda cluster: scale_latency(cluster, 0),
    "processing": without_processing,
}


def breakdown(
    cluster: Cluster, prediction: Prediction, predict: Callable[[Cluster], Prediction]
) -> dict[str, float]:
    """Return the seconds per step due to each of `CAUSES`. They add up to the step time."""
    parts = dict.fromkeys(CAUSES, 0.0)
    remaining = prediction.step_seconds
    for cause, remedy in _REMEDIES.items():
        if (improved := remedy(cluster)) != cluster:
            cluster, prediction = improved, predict(improved)
            parts[cause] = max(0.0, remaining - prediction.step_seconds)
            remaining -= parts[cause]
    # With ideal links and no faults, a worker that is not computing waits for a slower one.
    parts["compute"] = remaining * prediction.utilization
    parts["stragglers"] = remaining - parts["compute"]
    return parts


def bottleneck(parts: Mapping[str, float], prediction: Prediction) -> str:
    """Return "compute" if it takes at least 90% of a step, or else the largest other cause."""
    if parts["compute"] >= 0.9 * prediction.step_seconds:
        return "compute"
    cause = max(CAUSES[1:], key=parts.__getitem__)
    if cause == "bandwidth" and prediction.busiest_link != "worker":
        return f"{prediction.busiest_link} bandwidth"
    return cause
