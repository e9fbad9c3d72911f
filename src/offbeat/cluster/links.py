"""Access links, sites, the backbone between sites, and network outages."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ..util.numeric import convert_numbers
from .checks import require_bandwidth, require_distinct, require_seconds
from .units import Quantity, convert_fields, parse_bandwidth, parse_seconds


@dataclass(frozen=True, kw_only=True)
class Access:
    """A node's access link. Omitted values default to those of the cluster.

    Args:
        up: egress bandwidth, in bytes per second.
        down: ingress bandwidth, in bytes per second.
        latency: latency in seconds. The latency between two nodes is the mean of their values.
    """

    up: Quantity | None = None
    down: Quantity | None = None
    latency: Quantity | None = None

    def __post_init__(self) -> None:
        convert_fields(self, "access.", parse_bandwidth, "up", "down")
        convert_fields(self, "access.", parse_seconds, "latency")
        if self.up is not None:
            require_bandwidth("access.up", self.up)
        if self.down is not None:
            require_bandwidth("access.down", self.down)
        if self.latency is not None:
            require_seconds("access.latency", self.latency)


@dataclass(frozen=True, kw_only=True)
class Site:
    """Nodes at one location, such as a data center. Workers are numbered first, then servers."""

    name: str
    nodes: tuple[int, ...]

    def __post_init__(self) -> None:
        convert_numbers(self, "site.")
        require_distinct(f"site {self.name}", self.nodes)


@dataclass(frozen=True, kw_only=True)
class Backbone:
    """The link shared by all traffic between two sites, in addition to the access links.

    Args:
        latency: seconds added to the latency of the access links.
        bandwidth: bytes per second for each ordered pair of sites.
    """

    latency: Quantity
    bandwidth: Quantity

    def __post_init__(self) -> None:
        convert_fields(self, "backbone.", parse_seconds, "latency")
        convert_fields(self, "backbone.", parse_bandwidth, "bandwidth")
        require_seconds("backbone.latency", self.latency)
        require_bandwidth("backbone.bandwidth", self.bandwidth)


@dataclass(frozen=True, kw_only=True)
class Outage:
    """A temporary network partition between some nodes and the rest.

    Messages in flight still arrive; new messages wait until the outage ends. No node is considered
    failed.

    Args:
        isolated: the disconnected nodes, which can still reach each other.
        at: start time, in seconds from the start of the run.
        until: end time, in seconds from the start of the run.
    """

    isolated: tuple[int, ...]
    at: Quantity
    until: Quantity

    def __post_init__(self) -> None:
        convert_numbers(self, "outage.")
        convert_fields(self, "outage.", parse_seconds, "at", "until")
        require_distinct("outage.isolated", self.isolated)
        require_seconds("outage.at", self.at)
        if not self.until > self.at or not math.isfinite(self.until):
            raise ValueError(
                f"outage.until is {self.until:g} s; it must be finite and after the start at "
                f"{self.at:g} s"
            )


def check_sites_disjoint(sites: tuple[Site, ...]) -> None:
    """Check that sites have unique names and share no nodes."""
    site_of: dict[int, str] = {}
    names: list[str] = []
    for site in sites:
        if site.name in names:
            raise ValueError(f"cluster.sites has two sites named {site.name}")
        names.append(site.name)
        for node in site.nodes:
            if node in site_of:
                raise ValueError(
                    f"cluster.sites puts node {node} in both {site_of[node]} and {site.name}"
                )
            site_of[node] = site.name
