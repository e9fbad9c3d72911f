"""Gradient buckets, as in `DistributedDataParallel`.

The simulator all-reduces a gradient bucket by bucket, to overlap it with the backward pass.
"""

from __future__ import annotations

from dataclasses import replace

from ...cluster.description import BACKWARD_SHARE, DDP_BUCKET_BYTES, Cluster, overlaps_by_default
from .sizes import ModelSizes

FIRST_BUCKET_BYTES = 1 << 20
"""DDP's limit for the first bucket, in bytes."""
MAX_BUCKETS = 1_000_000


def with_default_overlap(cluster: Cluster, model: ModelSizes) -> Cluster:
    """Return the cluster with the defaults of `backward` and `bucket_size`, if it overlaps."""
    applies = cluster.backward is None and overlaps_by_default(vars(cluster).get)
    if not applies or model.nbytes <= FIRST_BUCKET_BYTES:
        return cluster
    # Every bucket pays the latency, so DDP's size can be slower than no overlap.
    return replace(cluster, backward=BACKWARD_SHARE, bucket_size=cluster.bucket_size or "auto")


def bucket_sizes(model: ModelSizes, limit: int) -> list[int]:
    """Return the bytes of each bucket, in the order in which the backward pass fills them."""
    if not model.shapes_known:  # Without tensor boundaries, cut at exactly `limit` bytes.
        full, rest = divmod(model.nbytes, limit)
        if full > MAX_BUCKETS:
            raise ValueError(
                f"cluster.bucket_size is {limit} bytes, which gives {full:,} buckets; use a "
                "larger size, such as 25MiB"
            )
        return [limit] * full + ([rest] if rest else [])
    buckets = [0]
    for size in reversed(model.layout.sizes):
        capacity = limit if len(buckets) > 1 else min(limit, FIRST_BUCKET_BYTES)
        if buckets[-1] >= capacity:
            buckets.append(0)
        buckets[-1] += size * model.itemsize
    return buckets


def candidate_buckets(model: ModelSizes, bucket_size: int | str | None) -> list[list[int]]:
    """Return the bucketings that a value of `Cluster.bucket_size` allows."""
    if not isinstance(bucket_size, str):
        return [bucket_sizes(model, bucket_size or DDP_BUCKET_BYTES)]
    # For "auto", try DDP's default size, each doubling of it, and one bucket for the whole model.
    doublings = max(1, (model.nbytes // DDP_BUCKET_BYTES).bit_length())
    return [*(bucket_sizes(model, DDP_BUCKET_BYTES << k) for k in range(doublings)), [model.nbytes]]
