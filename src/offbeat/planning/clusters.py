"""Properties of a `Cluster`, and the modified copies of it that the planner simulates."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from ..cluster import Cluster, Fault
from ..cluster.catalogue import preset_config, preset_names
from ..cluster.compute import ComputeTime, Constant, Normal, Recorded
from ..cluster.description import WORK_FIELDS
from ..cluster.speeds import mean_seconds, worker_seconds


def parameter_count(cluster: Cluster) -> int:
    """Return the size of the cluster's model, or raise ValueError if it has none."""
    count = cluster.parameters or sum(map(math.prod, cluster.shapes))
    if not count:
        raise ValueError(
            "the model size is unknown; set parameters (--parameters 1.3B) or give a Hugging Face "
            "config (--model config.json)"
        )
    return int(count)


def with_model(
    cluster: Cluster, *, parameters: int | None = None, shapes: tuple[tuple[int, ...], ...] = ()
) -> Cluster:
    """Replace the model, and scale costs such as `optimizer_seconds` by the change in its size."""
    old_count = sum(map(math.prod, cluster.shapes))
    if parameters == old_count:  # The size is unchanged, so the known shapes still apply.
        shapes = cluster.shapes
    resized = replace(cluster, parameters=parameters, shapes=shapes)
    factor = parameter_count(resized) / old_count if old_count else 1.0
    return replace(resized, **{name: getattr(cluster, name) * factor for name in WORK_FIELDS})


def has_jitter(cluster: Cluster) -> bool:
    """Return whether compute times may vary between steps or have per-worker distributions."""
    return bool(cluster.computes) or not isinstance(cluster.compute, Constant)


def has_compute(cluster: Cluster) -> bool:
    """Return whether compute times were specified instead of left at their default."""
    # `Cluster.compute` is the default object. `computes` has per-worker overrides.
    return cluster.compute is not Cluster.compute or len(cluster.computes) == cluster.workers


def with_step_seconds(cluster: Cluster, seconds: float) -> Cluster:
    """Rescale compute times to a mean of `seconds`, or make them constant if none were given."""
    if cluster.compute is Cluster.compute:
        return replace(cluster, compute=Constant(seconds=seconds))
    factor = seconds / mean_seconds(cluster.compute)
    computes = {rank: _scale_compute(compute, factor) for rank, compute in cluster.computes.items()}
    faults = cluster.faults
    if _has_preset_faults(cluster):  # A preset's fault times are relative to its step time.
        faults = tuple(replace(f, at=f.at * factor, until=f.until * factor) for f in faults)
    return replace(
        cluster, compute=_scale_compute(cluster.compute, factor), computes=computes, faults=faults
    )


def _scale_compute(compute: Any, factor: float) -> ComputeTime:
    if isinstance(compute, Recorded):
        return Recorded(seconds=tuple(time * factor for time in compute.times))
    if isinstance(compute, Normal):
        return Normal(seconds=compute.seconds * factor, deviation=compute.deviation * factor)
    if "seconds" not in getattr(compute, "__dataclass_fields__", ()):
        raise ValueError(
            f"cannot rescale {type(compute).__name__}, which has no field seconds; omit "
            "step_seconds"
        )
    return replace(compute, seconds=compute.seconds * factor)


def _has_preset_faults(cluster: Cluster) -> bool:
    """Return whether the faults are exactly those of a built-in cluster preset."""
    schedules = (preset_config(name, cluster.workers).get("faults", ()) for name in preset_names())
    return any(list(cluster.faults) == [Fault(**f) for f in faults] for faults in schedules)


def last_fault_seconds(cluster: Cluster) -> float:
    """Return the time of the last change that a fault or an outage causes, in seconds."""
    times = (time for e in (*cluster.faults, *cluster.outages) for time in (e.at, e.until))
    return max(filter(math.isfinite, times), default=0.0)


def without_faults(cluster: Cluster) -> Cluster:
    return replace(cluster, faults=(), outages=())


def scale_latency(cluster: Cluster, factor: float) -> Cluster:
    """Multiply the latency of every link."""
    access = {
        rank: replace(link, latency=link.latency and link.latency * factor)
        for rank, link in cluster.access.items()
    }
    backbone = cluster.backbone
    backbone = backbone and replace(backbone, latency=backbone.latency * factor)
    return replace(cluster, latency=cluster.latency * factor, access=access, backbone=backbone)


def without_processing(cluster: Cluster) -> Cluster:
    """Remove the time to average, compress and handle messages, but keep the optimizer's."""
    names = {*WORK_FIELDS, "server_work"} - {"optimizer_seconds"}
    return replace(cluster, **dict.fromkeys(names, 0.0))


def scale_bandwidth(cluster: Cluster, factor: float) -> Cluster:
    """Multiply the bandwidth of every link."""
    access = {
        rank: replace(link, up=link.up and link.up * factor, down=link.down and link.down * factor)
        for rank, link in cluster.access.items()
    }
    backbone = cluster.backbone
    backbone = backbone and replace(backbone, bandwidth=backbone.bandwidth * factor)
    return replace(cluster, bandwidth=cluster.bandwidth * factor, access=access, backbone=backbone)


def with_straggler(cluster: Cluster, factor: float) -> Cluster:
    """Multiply the compute time of the slowest worker, or of the last one if several tie."""
    if factor == 1:
        return cluster
    rank = max(reversed(range(cluster.workers)), key=worker_seconds(cluster).__getitem__)
    return replace(cluster, slow=cluster.slow | {rank: cluster.slow.get(rank, 1.0) * factor})


def link_bandwidth(cluster: Cluster, rank: int) -> float:
    """Return the bandwidth of a worker's link in its slower direction, in bytes per second."""
    link = cluster.access.get(rank)
    return min(getattr(link, direction, None) or cluster.bandwidth for direction in ("up", "down"))


def lowest_bandwidth(cluster: Cluster) -> float:
    """Return the bandwidth of the slowest link, in bytes per second."""
    rates = [link_bandwidth(cluster, rank) for rank in range(cluster.workers)]
    return min(*rates, cluster.backbone.bandwidth if cluster.backbone else math.inf)
