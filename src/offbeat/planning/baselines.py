"""Choose the machines for the obvious alternatives: one machine, and DDP without the slow ones.

The remaining machines take over the samples of the others. The global batch, and so each update,
stays that of DDP on the whole cluster.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import replace

from ..cluster import Cluster
from ..cluster.speeds import worker_seconds
from .clusters import link_bandwidth, without_faults
from .results import TIE_FRACTION


def fastest_machine(cluster: Cluster) -> tuple[int, ...]:
    return (min(range(cluster.workers), key=worker_seconds(cluster).__getitem__),)


def fast_subsets(cluster: Cluster) -> list[tuple[int, ...]]:
    """Return sets of several machines that leave out slow workers, slow links or other sites."""
    ranks, seconds = range(cluster.workers), worker_seconds(cluster)
    usual_link = statistics.median_high(link_bandwidth(cluster, rank) for rank in ranks)
    largest_site = statistics.mode(map(cluster.site_of, ranks))
    pools = (
        ranks,
        [rank for rank in ranks if link_bandwidth(cluster, rank) >= usual_link],
        [rank for rank in ranks if cluster.site_of(rank) == largest_site],
    )
    subsets = dict.fromkeys(_without_slow_workers(pool, seconds) for pool in pools)
    return [subset for subset in subsets if 1 < len(subset) < cluster.workers]


def _without_slow_workers(pool: Sequence[int], seconds: Sequence[float]) -> tuple[int, ...]:
    """Drop the slowest workers, and any others that cost more in waiting than they add in work."""
    by_speed = sorted(pool, key=seconds.__getitem__)
    limit = seconds[by_speed[-1]] / (1 + TIE_FRACTION)
    counts = (count for count, rank in enumerate(by_speed, 1) if seconds[rank] < limit)
    best = min(counts, key=lambda count: seconds[by_speed[count - 1]] / count, default=len(pool))
    return tuple(sorted(by_speed[:best]))


def on_machines(cluster: Cluster, ranks: Sequence[int]) -> Cluster:
    """Return the cluster of only these machines, without faults and with the same global batch."""
    factor, new_rank = cluster.workers / len(ranks), {old: new for new, old in enumerate(ranks)}
    sites = tuple(
        replace(site, nodes=nodes)
        for site in cluster.sites
        if (nodes := tuple(new_rank[node] for node in site.nodes if node in new_rank))
    )
    spans_sites = len(set(map(cluster.site_of, ranks))) > 1
    return replace(
        without_faults(cluster),
        workers=len(ranks),
        computes={new_rank[k]: times for k, times in cluster.computes.items() if k in new_rank},
        slow={new: factor * cluster.slow.get(old, 1.0) for old, new in new_rank.items()},
        access={new_rank[k]: link for k, link in cluster.access.items() if k in new_rank},
        sites=sites if spans_sites else (),
        backbone=cluster.backbone if spans_sites else None,
        backward=(cluster.backward or 0) / factor,  # Only the last accumulated batch overlaps.
    )
