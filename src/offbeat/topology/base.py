"""The base class of communication topologies."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping

import networkx as nx

from ..util.inherited_settings import InheritsSettings


class Topology(InheritsSettings, ABC):
    """A communication graph over `size` workers, ranked from 0, that may change each round.

    Subclasses are frozen, hashable dataclasses that define `out_neighbors` and `in_neighbors`.
    Override `period` for a time-varying graph, `column` for custom weights, and `require_size` to
    restrict the number of workers.
    """

    @abstractmethod
    def out_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        """Return the ranks that `rank` sends to at `round`, excluding itself."""

    @abstractmethod
    def in_neighbors(self, rank: int, size: int, round: int) -> tuple[int, ...]:
        """Return the ranks that send to `rank` at `round`, excluding itself."""

    def period(self, size: int) -> int | None:
        """Return the period in rounds: 1 if static, None if random."""
        return 1

    def typical_rounds(self, size: int) -> range:
        """Return representative rounds: one period, or the start of a random sequence."""
        return range(self.period(size) or 1)

    def column(self, rank: int, size: int, round: int) -> Mapping[int, float]:
        """Return column `rank` of the mixing matrix as {receiver: weight}, including `rank`.

        The weights sum to 1. By default they are uniform: 1 / (out-degree + 1).
        """
        receivers = (rank, *self.out_neighbors(rank, size, round))
        return dict.fromkeys(receivers, 1 / len(receivers))

    def require_size(self, size: int) -> None:
        """Raise ValueError if `size` workers are unsupported. Connectivity is not checked."""

    def validate(self, size: int) -> None:
        """Raise ValueError unless the union of one period's edges connects `size` workers.

        A random topology has no period, so only its size is checked.
        """
        if size < 1:
            raise ValueError(f"size is {size}: a topology needs at least one worker")
        self.require_size(size)
        rounds = range(self.period(size) or 0)
        if not rounds:
            return

        def receivers(rank: int) -> Iterable[int]:
            return (peer for k in rounds for peer in self.out_neighbors(rank, size, k))

        def senders(rank: int) -> Iterable[int]:
            return (peer for k in rounds for peer in self.in_neighbors(rank, size, k))

        # Check strong connectivity: every worker must be reachable from worker 0, and vice versa.
        if (unreached := _first_unreached(size, receivers)) is not None:
            source, target = 0, unreached
        elif (unreached := _first_unreached(size, senders)) is not None:
            source, target = unreached, 0
        else:
            return
        raise ValueError(
            f"{type(self).__name__} does not connect {size} workers: no path leads from worker "
            f"{source} to worker {target}; add an edge between their components"
        )

    def graph(self, size: int, round: int = 0) -> nx.DiGraph[int]:
        """Return the directed graph of a round, with nodes 0 to size - 1."""
        graph: nx.DiGraph[int] = nx.DiGraph()
        graph.add_nodes_from(range(size))
        for rank in range(size):
            graph.add_edges_from((rank, peer) for peer in self.out_neighbors(rank, size, round))
        return graph


def require_minimum(name: str, value: int, minimum: int) -> None:
    """Raise ValueError if an integer setting of a topology is below `minimum`."""
    if value < minimum:
        raise ValueError(f"{name} is {value}: expected an integer >= {minimum}")


def _first_unreached(size: int, step: Callable[[int], Iterable[int]]) -> int | None:
    """Return the lowest rank that is unreachable from rank 0 along `step`, or None."""
    seen = {0}
    frontier = [0]
    while frontier and len(seen) < size:
        for peer in step(frontier.pop()):
            if peer not in seen:
                seen.add(peer)
                frontier.append(peer)
    return next((rank for rank in range(size) if rank not in seen), None)
