"""The table of `offbeat topologies`: the communication cost and mixing speed of each topology.

W is a round's mixing matrix, with which the workers average their neighbors' parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import scipy.sparse
from rich.table import Table
from scipy.sparse.csgraph import shortest_path

from ..topology import Topology
from ..topology.spectra import are_doubly_stochastic, contraction_of, first_matrices


@dataclass(frozen=True, kw_only=True)
class Properties:
    """Properties of a topology for a given number of workers.

    Args:
        degree: minimum and maximum out-degree in a round.
        diameter: diameter of the union of one period's edges; None if random.
        period: period in rounds; None if random.
        contraction: the factor by which a round multiplies the consensus distance, shown as the
            second eigenvalue; None if unknown.
        doubly_stochastic: whether W is doubly stochastic in every round examined.
        sends: mean messages per round, for the busiest worker and in total.
    """

    degree: tuple[int, int]
    diameter: int | None
    period: int | None
    contraction: float | None
    doubly_stochastic: bool
    sends: tuple[float, float]

    @property
    def rounds_to_tenth(self) -> float:
        """The rounds needed to cut the consensus distance tenfold; inf if never, NaN if unknown."""
        if self.contraction is None:
            return math.nan
        if self.contraction == 0:
            return float(self.period or 1)
        if self.contraction > 1 - 1e-12:
            return math.inf
        return math.log(10) / -math.log(self.contraction)


def properties(topology: Topology, size: int) -> Properties:
    """Compute the properties over one period, or over the first rounds of a random topology.

    Raises:
        ValueError: the topology does not exist for `size` workers, or does not connect them.
    """
    topology.validate(size)
    period = topology.period(size)
    matrices = first_matrices(topology, size)
    # A worker's column has one entry for itself and one for each worker that it sends to.
    sent = np.stack([np.bincount(W.indices, minlength=size) - 1 for W in matrices])
    return Properties(
        degree=(int(sent.min()), int(sent.max())),
        diameter=None if period is None else _diameter(sum(matrices[1:], start=matrices[0])),
        period=period,
        contraction=contraction_of(matrices, random=period is None),
        doubly_stochastic=are_doubly_stochastic(matrices),
        sends=(float(sent.mean(axis=0).max()), float(sent.sum(axis=1).mean())),
    )


def topologies_table(known: Mapping[str, Properties | None], size: int, message: int) -> Table:
    """Return a table with one row per topology, for messages of `message` bytes.

    A value of None in `known` marks a topology that does not exist for `size` workers.
    """
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column(f"{size} {'worker' if size == 1 else 'workers'}\ntopology", overflow="fold")
    for column in (
        "out-\ndegree",
        "\ndiameter",
        "\nperiod",
        "second\neigenvalue",
        "spectral\ngap",
        "rounds\nto 1/10",
        "doubly\nstochastic",
        "a worker\nsends",
        "all\nsend",
    ):
        table.add_column(column, justify="right", no_wrap=True)
    for label, entry in known.items():
        table.add_row(label, *(_format_row(entry, message) if entry else ["none", *[""] * 8]))
    return table


def notes(known: Iterable[Properties | None]) -> list[str]:
    """Return the notes that explain the table's columns."""
    existing = [entry for entry in known if entry is not None]
    lines = [
        "eigenvalue and gap are per round; bytes are given for the busiest worker and in total"
    ]
    if any(entry.period is None for entry in existing):
        lines.append("random: estimated square root of the second eigenvalue of E[W'W]")
    if any(entry.contraction is not None and not entry.doubly_stochastic for entry in existing):
        lines.append("if W is not doubly stochastic, only push-sum methods converge to the mean")
    return lines


def _format_row(entry: Properties, message_bytes: int) -> Sequence[str]:
    low, high = entry.degree
    factor, rounds = entry.contraction, entry.rounds_to_tenth
    near_one = factor is not None and factor > 0.999
    return (
        str(low) if low == high else f"{low}-{high}",
        "-" if entry.diameter is None else str(entry.diameter),
        "random" if entry.period is None else str(entry.period),
        "-" if factor is None else f"{factor:.6f}" if near_one else f"{factor:.3f}",
        "-" if factor is None else f"{1 - factor:.2g}" if near_one else f"{1 - factor:.3f}",
        "-" if math.isnan(rounds) else "never" if math.isinf(rounds) else _format_rounds(rounds),
        "yes" if entry.doubly_stochastic else "no",
        *(_format_bytes(messages * message_bytes) for messages in entry.sends),
    )


def _format_rounds(rounds: float) -> str:
    return f"{rounds:,.1f}" if rounds < 100 else f"{rounds:,.0f}"


def _format_bytes(count: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:  # A larger count would print as 1e+03.
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:,.4g} TB"


def _diameter(union: scipy.sparse.csr_array) -> int:
    """Return the length of the longest shortest path in the graph with this adjacency matrix."""
    size = int(union.sum(axis=0).size)
    edges = union.nnz - int((union.diagonal() != 0).sum())
    if edges == size * (size - 1):
        return int(size > 1)  # A large complete graph has too many edges to search.
    graph = union.T.tocsr()
    # Search from at most 1024 workers at a time, to bound the memory.
    blocks = np.array_split(np.arange(size), math.ceil(size / 1024))
    return int(max(shortest_path(graph, unweighted=True, indices=k).max() for k in blocks))
