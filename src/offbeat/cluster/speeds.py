"""The workers' mean speeds, and batch sizes that balance them.

With `Cluster.balance_batches`, the simulator scales each worker's compute time by its entry in
`batch_shares`. `offbeat plan` also uses the mean times.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..util.apportion import apportion
from .compute import ComputeTime, require_distribution
from .description import Cluster


def mean_seconds(compute: ComputeTime) -> float:
    """Return the mean time per gradient, estimated by sampling if `compute` has no `seconds`."""
    require_distribution(compute)
    seconds = getattr(compute, "seconds", None)  # The mean, or for `Recorded` all the times.
    return float(np.mean(seconds or compute.sample(np.random.default_rng(0), 4096)))


def worker_seconds(cluster: Cluster) -> list[float]:
    """Return each worker's mean time per gradient, with equal batches."""
    usual = mean_seconds(cluster.compute)
    custom = {rank: mean_seconds(compute) for rank, compute in cluster.computes.items()}
    return [
        custom.get(rank, usual) * cluster.slow.get(rank, 1.0) for rank in range(cluster.workers)
    ]


def balanced_sizes(seconds: Sequence[float], batch_size: int) -> list[int]:
    """Return batch sizes with the mean `batch_size` for which the last worker finishes soonest.

    Each worker gets at least one sample. `seconds` are the workers' times for equal batches.
    """
    return apportion(batch_size * len(seconds), [1 / time for time in seconds])


def batch_shares(cluster: Cluster, batch_size: int = 1) -> list[float]:
    """Return each worker's batch size divided by the mean batch size."""
    if not cluster.balance_batches:
        return [1.0] * cluster.workers
    mean_size = cluster.timed_batch_size or batch_size
    return [size / mean_size for size in balanced_sizes(worker_seconds(cluster), mean_size)]
