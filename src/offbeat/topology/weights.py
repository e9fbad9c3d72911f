"""Wrappers that reweight the edges of a topology."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ..util.numeric import convert_numbers
from ..util.plain_classes import part_cache
from .base import Topology
from .listed import EdgeList


@dataclass(frozen=True, kw_only=True)
class _Reweighted(Topology):
    """Base class for topologies that use the edges of another topology with new weights."""

    topology: Topology

    def __post_init__(self) -> None:
        if not hasattr(self.topology, "out_neighbors"):
            raise ValueError(
                f"topology is a {type(self.topology).__name__}; pass a Topology instance, such as "
                "Ring(), Graph(edges=pairs) or WeightedGraph(weights=matrix)"
            )

    def period(self, size: int) -> int | None:
        return self.topology.period(size)

    def typical_rounds(self, size: int) -> range:
        return self.topology.typical_rounds(size)

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return self.topology.out_neighbors(rank, size, round)

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return self.topology.in_neighbors(rank, size, round)

    def require_size(self, size: int) -> None:
        self.topology.require_size(size)

    def validate(self, size: int) -> None:
        # An edge list names its number of nodes. Other graphs may check weights that are replaced.
        if isinstance(self.topology, EdgeList | _Reweighted):
            self.topology.validate(size)
        super().validate(size)


@dataclass(frozen=True, kw_only=True)
class MetropolisHastings(_Reweighted):
    """An undirected topology with weights that make W symmetric and doubly stochastic.

    The weights are

        W_ij = 1 / (1 + max(degree_i, degree_j)) on edges,  W_ii = 1 - sum_j W_ij,

    with the degrees of that round.

    Reference: Xiao, Boyd, Lall, "A Scheme for Robust Distributed Sensor Fusion Based on Average
    Consensus", IPSN 2005.
    """

    def column(self, rank: int, size: int, round: int) -> Mapping[int, float]:
        period = self.period(size)
        degrees = _degrees(self.topology, size, round if period is None else round % period)
        peers = self.out_neighbors(rank, size, round)
        shares = {peer: 1 / (1 + max(degrees[rank], degrees[peer])) for peer in peers}
        return {rank: 1 - sum(shares.values()), **shares}

    def validate(self, size: int) -> None:
        super().validate(size)
        # A random topology that is undirected in round 0 is assumed to be so in every round.
        for round in range(self.period(size) or 1):
            _degrees(self.topology, size, round)  # Raises if an edge has no reverse.


@dataclass(frozen=True, kw_only=True)
class SelfWeight(_Reweighted):
    """A topology in which each worker gives its own vector a fixed weight.

    The remaining weight goes to the neighbors in the proportions of the wrapped topology. An
    isolated worker has self-weight 1. Columns still sum to 1, and so do rows if the wrapped
    topology is doubly stochastic with equal self-weights.

    Args:
        topology: the topology that provides the edges and relative weights.
        weight: the self-weight W_ii in [0, 1), either one value or one per worker.

    Raises ValueError for other weights.
    """

    weight: float | Sequence[float] = 0.5

    def __post_init__(self) -> None:
        convert_numbers(self)
        super().__post_init__()
        if isinstance(self.weight, Sequence):
            object.__setattr__(self, "weight", tuple(float(weight) for weight in self.weight))
        weights = self.weight if isinstance(self.weight, Sequence) else (self.weight,)
        for weight in weights:
            if not 0 <= weight < 1:
                raise ValueError(f"weight is {weight}: expected a number >= 0 and below 1")

    def column(self, rank: int, size: int, round: int) -> Mapping[int, float]:
        column = dict(self.topology.column(rank, size, round))
        to_peers = sum(weight for peer, weight in column.items() if peer != rank)
        if to_peers == 0:
            return {rank: 1.0}
        self_weight = self.weight[rank] if isinstance(self.weight, Sequence) else self.weight
        shares = {peer: (1 - self_weight) * weight / to_peers for peer, weight in column.items()}
        return shares | {rank: self_weight}

    def require_size(self, size: int) -> None:
        super().require_size(size)
        if isinstance(self.weight, Sequence) and len(self.weight) != size:
            raise ValueError(
                f"SelfWeight has {len(self.weight)} weights but there are {size} workers: provide "
                "one value, or one per worker"
            )


# Cache many rounds, because asynchronous workers are at different ones. The cache is bounded
# because a random topology never repeats a round.
@part_cache(maxsize=256)
def _degrees(topology: Topology, size: int, round: int) -> tuple[int, ...]:
    """Return each worker's degree in a round, or raise ValueError if an edge has no reverse."""
    degrees: list[int] = []
    for rank in range(size):
        out = topology.out_neighbors(rank, size, round)
        senders = set(topology.in_neighbors(rank, size, round))
        if one_way := sorted(set(out) - senders):
            raise ValueError(
                f"MetropolisHastings needs an undirected topology, but {type(topology).__name__} "
                f"has an edge {rank} -> {one_way[0]} with no reverse edge"
            )
        degrees.append(len(out))
    return tuple(degrees)
