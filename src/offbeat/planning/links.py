"""Estimate the bandwidth that training achieves on links of a given nominal bandwidth.

The planner simulates the achieved bandwidths, unless the cluster's network was measured.
"""

from __future__ import annotations

import math
from dataclasses import replace

from ..cluster import Access, Cluster
from ..cluster.description import NetworkKind

LINK_EFFICIENCY = 0.9
"""The share of a link that remains after headers, acknowledgments and gaps between chunks."""
HOST_COPY_RATE = 25e9 / 8
"""The bytes per second that a host copies through TCP. Copy time is added to transfer time."""
TCP_WINDOW_BYTES = 3e6
"""The bytes that a TCP connection carries per round trip with Linux's default buffers."""
BACKEND_CONNECTIONS = 2
"""The number of connections that NCCL opens to the next member of a ring."""
WIDE_AREA_LATENCY = 2.5e-3
"""The latency above which offbeat's transport opens several connections to a peer."""


def network_of(cluster: Cluster) -> NetworkKind:
    """Return `cluster.network`, or infer it: only RDMA has latencies of a few microseconds."""
    if cluster.network is not None:
        return cluster.network
    if cluster.latency == Cluster.latency:  # No latency was given, so judge by the bandwidth.
        return "rdma" if cluster.bandwidth >= 100e9 / 8 else "tcp"
    return "rdma" if cluster.latency <= 20e-6 else "tcp"


def longest_latency(cluster: Cluster) -> float:
    """Return an upper bound on the latency between two nodes."""
    longest = max([cluster.latency, *(link.latency or 0 for link in cluster.access.values())])
    return longest + (cluster.backbone.latency if cluster.backbone else 0)


def connection_count(round_trip: float) -> int:
    """Return the number of connections between two of offbeat's processes."""
    return min(16, max(1, math.ceil(round_trip / (2 * WIDE_AREA_LATENCY))))


def window_rate(latency: float, streams: int) -> float:
    """Return the bytes per second to which the TCP window limits `streams` connections."""
    return streams * TCP_WINDOW_BYTES / (2 * latency) if latency else math.inf


def with_achieved_bandwidths(cluster: Cluster, *, on_backend: bool, crossing: int) -> Cluster:
    """Replace nominal bandwidths with achieved ones.

    Args:
        on_backend: Whether NCCL or Gloo carries the traffic. offbeat's transport cannot use RDMA.
        crossing: How many pairs of workers use a backbone at once.
    """
    uses_rdma = on_backend and network_of(cluster) == "rdma"

    def rate(bandwidth: float, latency: float, pairs: int = 1) -> float:
        if uses_rdma:
            return LINK_EFFICIENCY * bandwidth
        streams = BACKEND_CONNECTIONS if on_backend else connection_count(2 * latency)
        seconds_per_byte = 1 / (LINK_EFFICIENCY * bandwidth) + 1 / (pairs * HOST_COPY_RATE)
        return min(1 / seconds_per_byte, window_rate(latency, pairs * streams))

    def achieved_access(link: Access) -> Access:
        latency = cluster.latency if link.latency is None else link.latency
        up, down = (rate(nominal or cluster.bandwidth, latency) for nominal in (link.up, link.down))
        return replace(link, up=up, down=down)

    if (backbone := cluster.backbone) is not None:
        shared = rate(backbone.bandwidth, cluster.latency + backbone.latency, crossing)
        backbone = replace(backbone, bandwidth=shared)
    return replace(
        cluster,
        bandwidth=rate(cluster.bandwidth, cluster.latency),
        access={rank: achieved_access(link) for rank, link in cluster.access.items()},
        backbone=backbone,
        network="measured",  # Prevents reducing the bandwidths a second time.
    )
