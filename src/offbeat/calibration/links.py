"""Measure latency and bandwidth between the ranks of a job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

import torch

from .fitting import Groups, Pair, find_regions
from .group import Group, clock

MIN_BYTES, MAX_BYTES = 64 << 10, 128 << 20
MIN_PINGS, MAX_PINGS = 3, 200
REPEATS = 5

Fetch = Callable[[int], float]
"""Requests this many bytes from a peer and returns the seconds until they have arrived."""
Rounds = list[list[Pair]]


def measure_links(
    group: Group, machines: Groups, seconds: float
) -> tuple[dict[Pair, float], dict[Pair, float]]:
    """Measure one-way latencies and bandwidths for about `seconds`. All ranks get the result."""
    local = [(ranks[0], ranks[1]) for ranks in machines if len(ranks) > 1]
    first = [local] if local else []
    rounds = first + all_pairs([ranks[0] for ranks in machines])
    latencies = _measure(group, "latency", rounds, probe_latency, 0.1 * seconds)
    regions = find_regions(machines, latencies)
    rings = [*regions, [region[0] for region in regions]]
    # One transfer at a time, because pairs may share a link.
    rounds = first + [[pair] for ring in rings for pair in neighbors(ring)]
    return latencies, _measure(group, "bandwidth", rounds, probe_bandwidth, 0.9 * seconds)


def all_pairs(ranks: Sequence[int]) -> Rounds:
    """Schedule every pair once, with no rank twice in a round."""
    count = len(ranks)
    rounds = (
        [(ranks[i], ranks[j]) for i in range(count) if i < (j := (total - i) % count)]
        for total in range(count)
    )
    return [pairs for pairs in rounds if pairs]


def neighbors(ring: Sequence[int]) -> list[Pair]:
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
    long_enough = max(seconds / (2 * REPEATS), 4 * round_trip)
    size = MIN_BYTES
    # The second attempt keeps a single stall from ending the search.
    while size < MAX_BYTES and any(fetch(size) < long_enough for _ in range(2)):
        size *= 2
    elapsed = median(fetch(size) for _ in range(REPEATS))
    return size / (elapsed - round_trip if elapsed > 1.1 * round_trip else elapsed)


def _measure(
    group: Group, name: str, rounds: Rounds, probe: Callable[[Fetch, float], float], seconds: float
) -> dict[Pair, float]:
    """Probe each pair. The receiver requests a number of bytes at a time, and 0 to finish."""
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

    found: list[tuple[int, int, float]] = []
    for pairs in rounds:
        group.barrier()
        for source, to in pairs:
            if group.rank == source:
                serve(to)
            elif group.rank == to:
                found.append((source, to, probe(partial(fetch, source), seconds / len(rounds))))
                group.send(request.zero_(), source)
    return {(a, b): value for own in group.all_gather(name, found) for a, b, value in own}
