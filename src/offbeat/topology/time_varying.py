"""A topology that cycles through other topologies."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .base import Topology
from .listed import require_same_numbering


@dataclass(frozen=True, kw_only=True)
class TimeVarying(Topology):
    """Cycle through m topologies: round k uses round k // m of topology k mod m.

    Each topology advances through its own rounds consecutively. Only their union must be connected.

    Raises ValueError if `topologies` is empty.
    """

    topologies: Sequence[Topology]

    def __post_init__(self) -> None:
        object.__setattr__(self, "topologies", tuple(self.topologies))
        if not self.topologies:
            raise ValueError("TimeVarying has no topologies: provide at least one")

    def period(self, size: int) -> int | None:
        periods = [topology.period(size) for topology in self.topologies]
        known = [period for period in periods if period is not None]
        is_periodic = len(known) == len(periods)
        return len(periods) * math.lcm(*known) if is_periodic else None

    def typical_rounds(self, size: int) -> range:
        most = max(len(topology.typical_rounds(size)) for topology in self.topologies)
        return range(len(self.topologies) * most)

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        topology, inner_round = self.at(round)
        return topology.out_neighbors(rank, size, inner_round)

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        topology, inner_round = self.at(round)
        return topology.in_neighbors(rank, size, inner_round)

    def column(self, rank: int, size: int, round: int) -> Mapping[int, float]:
        topology, inner_round = self.at(round)
        return topology.column(rank, size, inner_round)

    def at(self, round: int) -> tuple[Topology, int]:
        """Return the topology used in a round, and the round number to pass to it."""
        inner_round, k = divmod(round, len(self.topologies))
        return self.topologies[k], inner_round

    def require_size(self, size: int) -> None:
        require_same_numbering(self.topologies, size)
        for topology in self.topologies:
            topology.require_size(size)
