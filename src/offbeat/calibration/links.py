"""Measure latency and bandwidth between the ranks of a job, for `offbeat calibrate`.

A *round* is a list of (sender, receiver) pairs that are measured at the same time. One pair is
measured within each machine, and links between machines are measured between their first ranks.
Latency is measured between all machines, which groups them into *regions* of nearby ones. Bandwidth
is measured only along rings: of the machines in each region, and of the regions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

import torch

from .fitting import Groups, Pair, find_regions
from .group import Group, clock

MIN_TRANSFER_BYTES, MAX_TRANSFER_BYTES = 64 << 10, 128 << 20
MIN_PINGS, MAX_PINGS = 3, 200
TIMED_TRANSFERS = 5

Fetch = Callable[[int], float]
"""Requests this many bytes from a peer and returns the seconds until they have arrived."""
Rounds = list[list[Pair]]


def measure_links(
    group: Group, machines: Groups, seconds: float
) -> tuple[dict[Pair, float], dict[Pair, float]]:
    """Measure one-way latencies and bandwidths for about `seconds`. All ranks get the result."""
    local_pairs = [(ranks[0], ranks[1]) for ranks in machines if len(ranks) > 1]
    local_rounds = [local_pairs] if local_pairs else []
    rounds = local_rounds + all_pairs([ranks[0] for ranks in machines])
    latencies = _measure(group, "latency", rounds, probe_latency, 0.1 * seconds)
    regions = find_regions(machines, latencies)
    rings = [*regions, [region[0] for region in regions]]
    # Give each pair of machines its own round, because pairs may share a link.
    rounds = local_rounds + [[pair] for ring in rings for pair in ring_neighbor_pairs(ring)]
    return latencies, _measure(group, "bandwidth", rounds, probe_bandwidth, 0.9 * seconds)


def all_pairs(ranks: Sequence[int]) -> Rounds:
    """Schedule every pair once, with no rank twice in a round."""
    count = len(ranks)
    rounds: Rounds = []
    for total in range(count):  # Each round pairs the positions that sum to `total` modulo `count`.
        partners = ((i, (total - i) % count) for i in range(count))
        rounds.append([(ranks[i], ranks[j]) for i, j in partners if i < j])
    return [pairs for pairs in rounds if pairs]


def ring_neighbor_pairs(ring: Sequence[int]) -> list[Pair]:
    """Pair each rank with the next two, so that one slow peer cannot limit its measurement."""
    pairs = {(a, ring[(i + hop) % len(ring)]) for i, a in enumerate(ring) for hop in (1, 2)}
    return sorted((a, b) for a, b in pairs if a != b)


def probe_latency(fetch: Fetch, seconds: float) -> float:
    """Return half the median round-trip time."""
    fetch(1)  # Backends may connect on first use.
    times = [fetch(1) for _ in range(MIN_PINGS)]
    while sum(times) < seconds and len(times) < MAX_PINGS:
        times.append(fetch(1))
    return median(times) / 2


def probe_bandwidth(fetch: Fetch, seconds: float) -> float:
    """Return bytes per second, from transfers long enough to leave TCP's slow start."""
    round_trip = min(fetch(1) for _ in range(MIN_PINGS))
    long_enough = max(seconds / (2 * TIMED_TRANSFERS), 4 * round_trip)
    size = MIN_TRANSFER_BYTES
    # Double the size until two transfers take long enough, since one could be a mere stall.
    while size < MAX_TRANSFER_BYTES and any(fetch(size) < long_enough for _ in range(2)):
        size *= 2
    elapsed = median(fetch(size) for _ in range(TIMED_TRANSFERS))
    # Subtract the round trip of the request, unless that would leave mostly noise.
    return size / (elapsed - round_trip if elapsed > 1.1 * round_trip else elapsed)


def _measure(
    group: Group, name: str, rounds: Rounds, probe: Callable[[Fetch, float], float], seconds: float
) -> dict[Pair, float]:
    """Call `probe` on each pair's receiver, and return the results of all ranks.

    The sender answers each request with that many bytes, until the receiver requests 0. `name` is
    the key under which the ranks exchange their results.
    """
    request = torch.zeros(1, dtype=torch.int64, device=group.device)
    buffer = torch.zeros(1, dtype=torch.uint8, device=group.device)

    def payload(size: int) -> torch.Tensor:
        if len(buffer) < size:
            buffer.resize_(size).zero_()
        return buffer[:size]

    def fetch(source: int, size: int) -> float:
        tensor = payload(size)
        request.fill_(size)
        start = clock(group.device)
        group.send(request, source)
        group.recv(tensor, source)
        return clock(group.device) - start

    def serve(to: int) -> None:
        group.recv(request, to)
        while size := int(request):
            group.send(payload(size), to)
            group.recv(request, to)

    results: list[tuple[int, int, float]] = []
    for pairs in rounds:
        group.barrier()
        for source, to in pairs:
            if group.rank == source:
                serve(to)
            elif group.rank == to:
                results.append((source, to, probe(partial(fetch, source), seconds / len(rounds))))
                group.send(request.zero_(), source)
    return {(a, b): value for rows in group.all_gather(name, results) for a, b, value in rows}
