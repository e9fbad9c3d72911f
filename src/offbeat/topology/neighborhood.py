"""A worker's live neighbors and their mixing weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from ..util.plain_classes import part_cache
from .base import Topology


@dataclass(frozen=True)
class Neighbors:
    """A worker's live neighbors in one round; `self_weight` and the `out` weights sum to 1."""

    out: Mapping[int, float]
    """The weight that each receiving rank applies to this worker's vector."""
    into: tuple[int, ...]
    """The ranks that send to this worker."""
    self_weight: float


def neighbors(
    topology: Topology,
    size: int,
    rank: int,
    round: int,
    live: Callable[[int], bool] | None = None,
) -> Neighbors:
    """Return the neighbors of `rank` at `round`, excluding those for which `live` is False.

    The remaining weights are renormalized to sum to 1; an isolated worker has self-weight 1. W
    stays column-stochastic, so sums over workers are conserved, but it may no longer be doubly
    stochastic.
    """
    period = topology.period(size)
    if period is None:
        unfiltered = _neighbors(topology, size, rank, round)
    else:
        unfiltered = _cached_neighbors(topology, size, rank, round % period)
    if live is None:
        return unfiltered
    into = tuple(peer for peer in unfiltered.into if live(peer))
    out = {peer: weight for peer, weight in unfiltered.out.items() if live(peer)}
    if len(out) == len(unfiltered.out):  # All receivers are live, so the weights stay the same.
        if len(into) == len(unfiltered.into):
            return unfiltered
        return Neighbors(unfiltered.out, into, unfiltered.self_weight)
    total = unfiltered.self_weight + sum(out.values())
    if total == 0:
        return Neighbors(MappingProxyType({}), into, 1.0)
    rescaled = {peer: weight / total for peer, weight in out.items()}
    return Neighbors(MappingProxyType(rescaled), into, unfiltered.self_weight / total)


def _neighbors(topology: Topology, size: int, rank: int, round: int) -> Neighbors:
    out = dict(topology.column(rank, size, round))
    self_weight = out.pop(rank)
    into = topology.in_neighbors(rank, size, round)
    return Neighbors(MappingProxyType(out), into, self_weight)


# Room for 4096 workers times the 12 rounds of the one-peer exponential graph.
_cached_neighbors = part_cache(maxsize=1 << 16)(_neighbors)
