"""The network model: each host's egress and ingress carry one transfer at a time.

A *side* is a resource that a transfer occupies: a host's egress or ingress, or one direction of a
backbone. Sides are numbered with all egresses first, then the ingresses, and then the backbones.
Messages between nodes of one host arrive at once. Times are integer nanoseconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ..cluster import Access, Cluster
from ..engine.clock import SECOND, nanoseconds


class Network(Protocol):
    """The interface of network models, which determine when messages arrive."""

    side_count: int

    def latency(self, source: int, to: int) -> int:
        """Return the latency between two hosts, in nanoseconds."""
        ...

    def sides(self, source: int, to: int) -> tuple[int, ...]:
        """Return the indices of the sides that a transfer between two hosts occupies."""
        ...

    def free_at(self, side: int) -> int:
        """Return the time at which a side becomes free."""
        ...

    def begin(self, source: int, to: int, now: int) -> int:
        """Return the earliest time from `now` at which all sides between two hosts are free."""
        ...

    def transfer(self, source: int, to: int, size: int, now: int) -> tuple[int, int]:
        """Schedule `size` bytes for as soon as their sides are free. Return (start, arrival).

        Sides that become free earlier stay idle until the start, so a transfer that would have to
        wait should be scheduled later instead; see `Queues`.
        """
        ...


class UniformNetwork:
    """A network in which all links have the same latency and bandwidth.

    A transfer occupies the sender's egress and the receiver's ingress for the same interval, so
    that a parameter server becomes congested as a real one does. Latency is added afterwards and
    occupies neither.
    """

    def __init__(self, hosts: int, latency: float, bandwidth: float) -> None:
        self._latency = nanoseconds(latency)
        self._ns_per_byte = SECOND / bandwidth
        self._hosts = hosts
        self.side_count = 2 * hosts
        self._outgoing_free = [0] * hosts
        self._incoming_free = [0] * hosts

    def latency(self, source: int, to: int) -> int:
        return 0 if source == to else self._latency

    def sides(self, source: int, to: int) -> tuple[int, ...]:
        return source, self._hosts + to

    def free_at(self, side: int) -> int:
        n = self._hosts
        return self._outgoing_free[side] if side < n else self._incoming_free[side - n]

    def occupy(self, side: int, until: int) -> None:
        """Keep a side busy until at least `until`."""
        free = self._outgoing_free if side < self._hosts else self._incoming_free
        free[side % self._hosts] = max(until, self.free_at(side))

    def begin(self, source: int, to: int, now: int) -> int:
        return max(now, self._outgoing_free[source], self._incoming_free[to])

    def transfer(self, source: int, to: int, size: int, now: int) -> tuple[int, int]:
        if source == to:
            return now, now
        begin = max(now, self._outgoing_free[source], self._incoming_free[to])
        end = begin + round(size * self._ns_per_byte)
        self._outgoing_free[source] = self._incoming_free[to] = end
        return begin, end + self._latency

    def ring(
        self, hosts: Sequence[int], entered: Sequence[int], sizes: Sequence[int], rounds: int
    ) -> NDArray[np.int64]:
        """Simulate chunks that travel around a ring whose members enter at the given times.

        Chunk c, of `sizes[c]` bytes, starts at member c and is forwarded `rounds` times. Returns
        the time at which each member receives its last chunk. The result equals that of simulating
        each message, as long as these links carry no other traffic.
        """
        entry = np.array(entered, np.int64)
        if len(hosts) == 1:
            return entry
        durations = np.array([round(size * self._ns_per_byte) for size in sizes], np.int64)
        outgoing = np.array([self._outgoing_free[host] for host in hosts], np.int64)
        incoming = np.array([self._incoming_free[host] for host in hosts], np.int64)
        # At step s, member c + s forwards chunk c, which it received from member c + s - 1. It sent
        # chunk c + 1 just before. `sent[c]` is the time at which chunk c was last sent.
        sent = np.maximum(np.maximum(entry, outgoing), np.roll(incoming, -1)) + durations
        sent = _advance_ring(sent, durations, self._latency, rounds - 1)
        outgoing = np.roll(sent, rounds - 1)
        incoming = np.roll(outgoing, 1)
        for index, host in enumerate(hosts):
            self._outgoing_free[host] = int(outgoing[index])
            self._incoming_free[host] = int(incoming[index])
        # A member cannot finish before it enters, even if its last chunk arrived earlier.
        return np.maximum(incoming + self._latency, entry)


def _advance_ring(
    sent: NDArray[np.int64], durations: NDArray[np.int64], latency: int, steps: int
) -> NDArray[np.int64]:
    """Advance each chunk's send time, skipping to the end once all advance at constant rates."""

    def step(times: NDArray[np.int64]) -> NDArray[np.int64]:
        return np.maximum(times + latency, np.concatenate((times[1:], times[:1]))) + durations

    for steps_left in range(steps, 0, -1):
        following = step(sent)
        if steps_left % 32 == 0:  # The test below costs two steps, so run it only occasionally.
            rate = following - sent
            # Skip ahead if the rate is the same now, at the next step and at the last step. `step`
            # is convex, so the rate is then the same at every step in between.
            points = (sent + k * rate for k in (1, steps_left - 1))
            if all(np.array_equal(step(times), times + rate) for times in points):
                return sent + steps_left * rate
        sent = following
    return sent


class UnequalNetwork:
    """A network with per-host links, and sites that are connected by backbones.

    A transfer begins when the sender's egress, the receiver's ingress and, between two sites, the
    backbone in that direction are all free. It occupies each for its size divided by that side's
    bandwidth. It arrives after its size divided by the lowest of these bandwidths, plus the
    latency: the mean of the two hosts' latencies, plus the backbone's between sites.
    """

    def __init__(self, hosts: int, cluster: Cluster) -> None:
        access = [cluster.access.get(host) for host in range(hosts)]
        ups = [a.up if a and a.up is not None else cluster.bandwidth for a in access]
        downs = [a.down if a and a.down is not None else cluster.bandwidth for a in access]
        self._up = [SECOND / rate for rate in ups]  # ns per byte
        self._down = [SECOND / rate for rate in downs]
        self._latency = [
            a.latency if a and a.latency is not None else cluster.latency for a in access
        ]
        self._outgoing_free = [0] * hosts
        self._incoming_free = [0] * hosts
        self._site = [cluster.site_of(host) for host in range(hosts)]
        backbone = cluster.backbone
        self._backbone = 0.0 if backbone is None else SECOND / backbone.bandwidth  # ns per byte
        self._backbone_latency = 0.0 if backbone is None else backbone.latency
        self._backbone_free: dict[tuple[int, int], int] = {}
        self._sites = max(self._site) + 1
        self.side_count = 2 * hosts + self._sites**2

    def sides(self, source: int, to: int) -> tuple[int, ...]:
        hosts = len(self._up)
        source_site, to_site = self._site[source], self._site[to]
        if source_site == to_site:
            return source, hosts + to
        backbone = source_site * self._sites + to_site
        return source, hosts + to, 2 * hosts + backbone

    def free_at(self, side: int) -> int:
        hosts = len(self._up)
        if side < hosts:
            return self._outgoing_free[side]
        if side < 2 * hosts:
            return self._incoming_free[side - hosts]
        return self._backbone_free.get(divmod(side - 2 * hosts, self._sites), 0)

    def occupy(self, side: int, until: int) -> None:
        hosts, until = len(self._up), max(until, self.free_at(side))
        if side < 2 * hosts:
            free = self._outgoing_free if side < hosts else self._incoming_free
            free[side % hosts] = until
        else:
            self._backbone_free[divmod(side - 2 * hosts, self._sites)] = until

    def latency(self, source: int, to: int) -> int:
        if source == to:
            return 0
        seconds = (self._latency[source] + self._latency[to]) / 2
        if self._site[source] != self._site[to]:
            seconds += self._backbone_latency
        return nanoseconds(seconds)

    def begin(self, source: int, to: int, now: int) -> int:
        backbone_free = self._backbone_free.get((self._site[source], self._site[to]), 0)
        return max(now, self._outgoing_free[source], self._incoming_free[to], backbone_free)

    def transfer(self, source: int, to: int, size: int, now: int) -> tuple[int, int]:
        if source == to:
            return now, now
        begin = self.begin(source, to, now)
        slowest = max(self._up[source], self._down[to])
        self._outgoing_free[source] = begin + round(size * self._up[source])
        self._incoming_free[to] = begin + round(size * self._down[to])
        site_pair = self._site[source], self._site[to]
        if site_pair[0] != site_pair[1]:
            slowest = max(slowest, self._backbone)
            self._backbone_free[site_pair] = begin + round(size * self._backbone)
        return begin, begin + round(size * slowest) + self.latency(source, to)

    def ring(
        self, hosts: Sequence[int], entered: Sequence[int], sizes: Sequence[int], rounds: int
    ) -> NDArray[np.int64]:
        """Like `UniformNetwork.ring`. Hops that share a backbone use it round by round."""
        hops = list(zip(hosts, [*hosts[1:], hosts[0]], strict=True))
        crossing = [i for i, (a, b) in enumerate(hops) if self._site[a] != self._site[b]]
        ns_per_byte = np.array([max(self._up[a], self._down[b]) for a, b in hops])
        latency = np.array([self.latency(*hop) for hop in hops])
        free = np.array([self.begin(*hop, 0) for hop in hops])
        previous = np.arange(len(hops)) - 1
        ready, chunks = np.array(entered, np.int64), np.array(sizes, np.int64)
        # In each round, member i sends `chunks[i]` once it has that chunk (`ready`) and its hop is
        # `free`. Hops between sites go through `transfer`, since they compete for a backbone.
        for _ in range(rounds):
            free = np.maximum(ready, free) + np.rint(chunks * ns_per_byte).astype(np.int64)
            arrival = free + latency
            for i in sorted(crossing, key=ready.item):
                _, arrival[i] = self.transfer(*hops[i], chunks.item(i), ready.item(i))
            ready, chunks = np.maximum(ready, arrival[previous]), chunks[previous]
        for hop, until in zip(hops, free.tolist(), strict=True):
            for side in self.sides(*hop)[:2]:  # `transfer` has already occupied any backbone.
                self.occupy(side, until)
        return ready


class Outages:
    """The intervals during which no transfer may begin between some hosts and the rest."""

    def __init__(self, cluster: Cluster, hosts: int) -> None:
        # Sorted by start time, so that one pass finds the end of consecutive outages.
        self._outages = sorted(
            (
                nanoseconds(outage.at),
                nanoseconds(outage.until),
                # Only hosts count: a colocated server is isolated together with its host.
                frozenset(node for node in outage.isolated if node < hosts),
            )
            for outage in cluster.outages
        )

    def __bool__(self) -> bool:
        return bool(self._outages)

    def end(self, source: int, to: int, when: int) -> int:
        """Return the earliest time from `when` at which no outage separates two hosts."""
        for at, until, isolated in self._outages:
            if at <= when < until and (source in isolated) != (to in isolated):
                when = until
        return when

    def finish(self, hosts: Sequence[int], start: int, duration: int) -> int:
        """Return the end time of a collective, which pauses while an outage separates its hosts."""
        for at, until, isolated in self._outages:
            overlaps = start < until and at < start + max(duration, 1)
            if overlaps and 0 < len(isolated.intersection(hosts)) < len(hosts):
                duration -= max(0, at - start)  # Subtract what was done before the outage.
                start = until
        return start + duration


def network_of(cluster: Cluster, hosts: int) -> UniformNetwork | UnequalNetwork:
    """Return a cluster's network model. A host uses the link of its lowest-ranked node."""
    if cluster.access or cluster.sites:
        return UnequalNetwork(hosts, cluster)
    return UniformNetwork(hosts, cluster.latency, cluster.bandwidth)


def has_unequal_links(cluster: Cluster) -> bool:
    """Return whether the workers differ in their access links or sites."""

    def link(rank: int) -> tuple[object, ...]:
        access = cluster.access.get(rank, Access())
        latency = cluster.latency if access.latency is None else access.latency
        bandwidths = access.up or cluster.bandwidth, access.down or cluster.bandwidth
        return bandwidths, latency, cluster.site_of(rank)

    return not cluster.uniform and len(set(map(link, range(cluster.workers)))) > 1
