"""Mixing matrices: float64 W (n, n), where W[i, j] is the weight that i applies to j's vector.

One gossip round computes x <- W x on the stacked vectors x (n, d). A column-stochastic W conserves
the sum over workers (push-sum); a doubly stochastic W also preserves consensus (gossip averaging).
See `spectra.py` for convergence rates.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.topology import Topology, neighbors
from offbeat.topology import require_column_stochastic as require_column_stochastic
from offbeat.topology.listed import require_stochastic_columns

Matrix = NDArray[np.float64]


def mixing_matrix(topology: Topology, size: int, round: int = 0) -> Matrix:
    """Return the column-stochastic W (n, n) of `topology` at `round`, with all workers live."""
    rows, columns, weights = mixing_entries(topology, size, round)
    W = np.zeros((size, size))
    W[rows, columns] = weights
    return W


def mixing_entries(
    topology: Topology, size: int, round: int
) -> tuple[list[int], list[int], list[float]]:
    """Return the rows, columns and weights of the mixing matrix's nonzero entries."""
    rows, columns, weights = list[int](), list[int](), list[float]()
    for j in range(size):
        peers = neighbors(topology, size, j, round)
        rows += (j, *peers.out)
        columns += [j] * (1 + len(peers.out))
        weights += (peers.self_weight, *peers.out.values())
    return rows, columns, weights


def require_doubly_stochastic(W: Matrix, tolerance: float = 1e-9) -> None:
    """Raise ValueError unless W (n, n) is non-negative and its columns and rows sum to 1."""
    require_column_stochastic(W, tolerance)
    _require_unit_rows(W.sum(axis=1), tolerance)


def require_doubly_stochastic_round(topology: Topology, size: int, round: int = 0) -> None:
    """Like `require_doubly_stochastic` on `mixing_matrix`, with memory only for the edges."""
    rows, _, weights = entries = mixing_entries(topology, size, round)
    require_stochastic_columns(entries, size)
    _require_unit_rows(np.bincount(rows, weights, size))


def _require_unit_rows(sums: NDArray[Any], tolerance: float = 1e-9) -> None:
    invalid_rows = np.flatnonzero(np.abs(sums - 1) > tolerance)
    if len(invalid_rows):
        i = invalid_rows[0]
        raise ValueError(
            f"row {i} of the mixing matrix sums to {float(sums[i])}, not 1: use "
            "MetropolisHastings(topology=...), or a push-sum method, which only needs a "
            "column-stochastic matrix"
        )
