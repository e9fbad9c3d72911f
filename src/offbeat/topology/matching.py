"""Random matchings, in which each worker has at most one partner per round."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from ..util.numeric import convert_numbers
from .base import Topology, require_minimum


@dataclass(frozen=True, kw_only=True)
class Matching(Topology):
    """Base class of topologies with at most one partner per worker and round.

    The matching depends only on the seed, size and round.
    """

    seed: int = 0

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_minimum("seed", self.seed, 0)

    @abstractmethod
    def partners(self, size: int, round: int) -> NDArray[np.int32]:
        """Return each rank's partner, shape (n,). An unmatched rank is its own partner."""

    def period(self, size: int) -> None:
        return None

    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        partner = int(self.partners(size, round)[rank])
        return () if partner == rank else (partner,)

    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        return self.out_neighbors(rank, size, round)


@dataclass(frozen=True, kw_only=True)
class BipartiteMatching(Matching):
    """A random matching of even ranks with odd ranks in each round.

    With an odd size, the even ranks take turns being unmatched. The matching depends only on the
    seed, size and round.

    Raises ValueError if `seed` is negative.
    """

    def partners(self, size: int, round: int) -> NDArray[np.int32]:
        return _bipartite_partners(self.seed, size, round)


@dataclass(frozen=True, kw_only=True)
class RandomMatching(Matching):
    """A random matching of all ranks in each round; an odd size leaves one rank unmatched.

    The matching depends only on the seed, size and round.

    Raises ValueError if `seed` is negative.

    Reference: Boyd et al., "Randomized Gossip Algorithms", IEEE Transactions on Information Theory
    2006 (there one pair at a time).
    """

    def partners(self, size: int, round: int) -> NDArray[np.int32]:
        return _random_partners(self.seed, size, round)


# The cache is large because asynchronous workers are at many different rounds at once.
@lru_cache(maxsize=1024)
def _bipartite_partners(seed: int, size: int, round: int) -> NDArray[np.int32]:
    even = np.arange(0, size, 2, dtype=np.int32)
    odd = np.arange(1, size, 2, dtype=np.int32)
    if size % 2:
        even = np.delete(even, (seed + round) % len(even))
    odd = _shuffle(odd, seed, round)
    partners = np.arange(size, dtype=np.int32)
    partners[even] = odd
    partners[odd] = even
    return partners


@lru_cache(maxsize=1024)
def _random_partners(seed: int, size: int, round: int) -> NDArray[np.int32]:
    partners = np.arange(size, dtype=np.int32)
    order = _shuffle(partners, seed, round)
    first, second = order[0 : size - 1 : 2], order[1:size:2]
    partners[first], partners[second] = second, first
    return partners


def _shuffle(ranks: NDArray[np.int32], seed: int, round: int) -> NDArray[np.int32]:
    # Sort by raw random bits, which, unlike `permutation`, are the same in every NumPy version.
    bits = np.asarray(np.random.PCG64([seed, round]).random_raw(len(ranks)))
    return ranks[np.argsort(bits, kind="stable")]
