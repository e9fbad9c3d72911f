"""Turn measured gradient times and links into `Cluster` settings."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import NormalDist, fmean, median, median_high, median_low
from typing import Any, get_args

import networkx
import numpy as np
import torch

from ..cluster import Access, Backbone, Lognormal, Site
from ..cluster.description import DType
from ..tensors.parameters import Layout

Pair = tuple[int, int]
"""The ranks of a sender and a receiver."""
Groups = Sequence[Sequence[int]]
"""The ranks in each machine, region or site."""

SPEED_TOLERANCE = 0.05
BANDWIDTH_TOLERANCE = 0.2
"""Workers and links within these fractions of the median count as equal."""
MIN_REGION_LATENCY = 2e-3
MIN_REGION_LATENCY_RATIO = 4.0
"""The smallest latency between regions: in seconds, and as a multiple of the latency within one."""


def model_settings(layout: Layout, dtype: torch.dtype) -> dict[str, Any]:
    """Return the `Cluster` setting `shapes`, and `dtype` if `Cluster` supports it."""
    name = str(dtype).removeprefix("torch.")
    return {"shapes": layout.shapes} | ({"dtype": name} if name in get_args(DType) else {})


def fit_compute(times: Mapping[int, Sequence[float]]) -> dict[str, Any]:
    """Fit the `Cluster` settings `compute` and `slow` to each worker's gradient times."""
    means = {rank: fmean(worker_times) for rank, worker_times in times.items()}
    median_seconds = median_low(means.values())
    sigma = fmean(map(_lognormal_sigma, times.values()))

    def is_typical(rank: int) -> bool:
        noise = 3 * sigma * math.sqrt(2 / len(times[rank]))  # Three standard errors of the log.
        return abs(math.log(means[rank] / median_seconds)) <= max(SPEED_TOLERANCE, noise)

    typical_ranks = set(filter(is_typical, times))
    seconds = fmean(means[rank] for rank in typical_ranks)
    # `compute` describes the typical workers, and `slow` has a time factor for each other one.
    slow = {rank: mean / seconds for rank, mean in means.items() if rank not in typical_ranks}
    return {"compute": Lognormal(seconds=seconds, sigma=sigma)} | ({"slow": slow} if slow else {})


def _lognormal_sigma(times: Sequence[float]) -> float:
    """Return the sigma of the lognormal distribution with the same Gini coefficient as `times`.

    This preserves the expected wait for the slower of two workers.
    """
    count = len(times)
    if count < 2:
        return 0.0
    gini = np.arange(1 - count, count, 2) @ np.sort(times) / ((count - 1) * sum(times))
    return max(0.0, math.sqrt(2) * NormalDist().inv_cdf((1 + float(gini)) / 2))


def find_regions(machines: Groups, latencies: Mapping[Pair, float]) -> list[list[int]]:
    """Group the machines' first ranks into regions, split at the widest gap between latencies."""
    first_ranks = [ranks[0] for ranks in machines]
    delays = _links_within([first_ranks], latencies)
    gaps = [  # The ratio of two consecutive latencies, and the higher one.
        (high / low, high)
        for low, high in pairwise(sorted(delays.values()))
        if high >= max(MIN_REGION_LATENCY, MIN_REGION_LATENCY_RATIO * low)
    ]
    if not gaps:
        return [first_ranks]
    _, threshold = max(gaps)
    graph = networkx.Graph([pair for pair, seconds in delays.items() if seconds < threshold])
    graph.add_nodes_from(first_ranks)
    return sorted(sorted(region) for region in networkx.connected_components(graph))


def fit_network(
    machines: Groups, latencies: Mapping[Pair, float], bandwidths: Mapping[Pair, float]
) -> tuple[dict[str, Any], list[str]]:
    """Return the link settings and notes on what they approximate.

    A `Cluster` has one kind of link within its sites, and a backbone between them. If there is one
    region and a machine has several workers, the sites are the machines. Otherwise they are the
    regions, which are groups of machines with low latencies to each other.

    Args:
        machines: the ranks on each machine. Links between machines join their first ranks.
    """
    if not bandwidths:
        return {}, [
            "One worker has no links to measure; latency and bandwidth keep their defaults."
        ]
    regions = find_regions(machines, latencies)
    has_shared_machine = any(len(ranks) > 1 for ranks in machines)
    by_machine = has_shared_machine and len(regions) == 1
    groups = machines if by_machine else regions
    # `near` has the bandwidths of links within a site, and `far` those that cross the backbone.
    near_latencies, near = _links_within(groups, latencies), _links_within(groups, bandwidths)
    latency = median(near_latencies.values())
    settings: dict[str, Any] = {"latency": latency}
    settings |= {"bandwidth": median(near.values())} if by_machine else _fit_access(machines, near)
    notes: list[str] = []
    if len(groups) == 1:
        return settings, notes

    if by_machine:
        kind, sites = "machine", machines
        if len(machines) > 2:
            notes.append(
                "Each machine is a site with a separate link to every other, which is optimistic "
                "for methods that send to several machines at once."
            )
    else:
        kind, ranks_of = "region", {ranks[0]: ranks for ranks in machines}
        sites = [sorted(rank for first in region for rank in ranks_of[first]) for region in regions]
        if has_shared_machine:
            notes.append(
                "Each worker gets an equal share of its machine's bandwidth. The faster links "
                "within a machine are not modelled."
            )
    far = _values_across(sites, bandwidths)
    if min(far) < (1 - BANDWIDTH_TOLERANCE) * max(far):
        notes.append(
            f"Bandwidth between {kind}s ranges from {8e-6 * min(far):,.0f} to "
            f"{8e-6 * max(far):,.0f} Mbit/s; the backbone has the lowest."
        )
    # `Cluster` puts all unlisted nodes in one site. Omit the first site from the settings, so that
    # parameter servers are in it too, next to rank 0.
    named_sites = [Site(name=f"{kind}-{k}", nodes=tuple(ranks)) for k, ranks in enumerate(sites)]
    extra_latency = max(0.0, fmean(_values_across(sites, latencies)) - latency)
    backbone = Backbone(latency=extra_latency, bandwidth=min(far))
    return settings | {"sites": tuple(named_sites[1:]), "backbone": backbone}, notes


def _fit_access(machines: Groups, bandwidths: Mapping[Pair, float]) -> dict[str, Any]:
    """Return the typical `bandwidth`, and `access` for the workers that differ from it.

    A machine's workers equally share the speed of its fastest transfer in each direction.
    """
    speeds: dict[tuple[int, str], float] = {}
    for ranks in machines:
        # A machine uploads as the sender of a pair, and downloads as the receiver.
        for end, direction in enumerate(("up", "down")):
            if measured := [speed for pair, speed in bandwidths.items() if pair[end] == ranks[0]]:
                speeds |= {(rank, direction): max(measured) / len(ranks) for rank in ranks}
    typical = median_high(speeds.values())
    unusual: dict[int, dict[str, float]] = {}
    for (rank, direction), speed in speeds.items():
        if abs(speed / typical - 1) > BANDWIDTH_TOLERANCE:
            unusual.setdefault(rank, {})[direction] = speed
    access = {rank: Access(**directions) for rank, directions in unusual.items()}
    return {"bandwidth": typical} | ({"access": access} if access else {})


def _links_within(groups: Groups, links: Mapping[Pair, float]) -> dict[Pair, float]:
    """Return the links whose two ranks are in the same group. A rank may be in no group."""
    group = {rank: index for index, ranks in enumerate(groups) for rank in ranks}
    return {(a, b): value for (a, b), value in links.items() if group.get(a, -1) == group.get(b)}


def _values_across(groups: Groups, links: Mapping[Pair, float]) -> list[float]:
    near = _links_within(groups, links)
    return [value for pair, value in links.items() if pair not in near]
