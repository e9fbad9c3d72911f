"""Spectra of mixing matrices and convergence rates of gossip averaging."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import scipy.sparse
from scipy.sparse import linalg

from . import Topology
from .mixing import Matrix, mixing_entries, require_column_stochastic

Sparse = scipy.sparse.csr_array
SPARSE_LINALG: Any = linalg
"""`scipy.sparse.linalg` as `Any`, because its published type annotations are wrong."""
MAX_DENSE_WORKERS = 512
"""The most workers for which eigenvalues are computed densely instead of iteratively."""


def sparse_mixing_matrix(topology: Topology, size: int, round: int = 0) -> Sparse:
    """Return `mixing_matrix` in sparse form, for large n."""
    rows, columns, weights = mixing_entries(topology, size, round)
    return Sparse((weights, (rows, columns)), shape=(size, size))


def second_eigenvalue(W: Matrix | Sequence[Matrix]) -> float:
    """Return the second-largest eigenvalue modulus of a column-stochastic W (n, n).

    For a period of T matrices (T, n, n), applied first to last, their product is used. 0 means
    exact averaging and 1 no consensus. Raises ValueError if W is not column-stochastic.
    """
    period = np.asarray(W, dtype=np.float64)
    if period.ndim == 2:
        period = period[None]
    for factor in period:
        require_column_stochastic(factor)
    return _second_eigenvalue_of_product([Sparse(factor) for factor in period])


def spectral_gap(W: Matrix | Sequence[Matrix]) -> float:
    """Return 1 - second_eigenvalue(W): per round for one matrix, per period for several."""
    return 1 - second_eigenvalue(W)


def contraction(topology: Topology, size: int) -> float:
    """Return the asymptotic factor by which one gossip round shrinks the consensus distance.

    For a period of T rounds, this is exactly the T-th root of `second_eigenvalue`. 0 means exact
    averaging within a period and 1 no consensus.

    For a random topology, it is the square root of the second eigenvalue of E[W^T W]. That
    eigenvalue bounds the per-round factor on the mean squared consensus distance. It is estimated
    from the first 2,000 rounds (fewer for large n).

    Raises ValueError if a random W is not doubly stochastic.

    Reference: Boyd et al., "Randomized Gossip Algorithms", IEEE Transactions on Information Theory
    2006.
    """
    factor = contraction_of(first_matrices(topology, size), random=topology.period(size) is None)
    if factor is None:
        raise ValueError(
            f"cannot compute the contraction of {type(topology).__name__}: it has random matrices "
            "whose rows do not sum to 1"
        )
    return factor


def first_matrices(topology: Topology, size: int) -> list[Sparse]:
    """Return the matrices of one period, or of the sampled rounds of a random topology."""
    period = topology.period(size)
    rounds = sampled_rounds(size) if period is None else period
    return [sparse_mixing_matrix(topology, size, round) for round in range(rounds)]


def contraction_of(matrices: Sequence[Sparse], *, random: bool) -> float | None:
    """Return the contraction factor given `first_matrices`, or None if it is unknown."""
    if not random:
        return _second_eigenvalue_of_product(matrices) ** (1 / len(matrices))
    if not are_doubly_stochastic(matrices):
        return None
    return math.sqrt(_estimate_second_eigenvalue(matrices[::2], matrices[1::2]))


def are_doubly_stochastic(matrices: Sequence[Sparse]) -> bool:
    """Whether the rows of column-stochastic matrices sum to 1 too."""
    return all(np.allclose(W.sum(axis=1), 1, rtol=0, atol=1e-9) for W in matrices)


def sampled_rounds(size: int) -> int:
    """Return how many rounds of a random topology to sample: an even number, fewer for large n."""
    return max(20, min(2000, 200_000 // size // 2 * 2))


def _second_eigenvalue_of_product(factors: Sequence[Sparse]) -> float:
    """Return the second-largest eigenvalue modulus of the product, applied first to last."""
    size = _size(factors[0])

    # The all-ones vector is a left eigenvector with eigenvalue 1. Subtracting the mean turns that
    # eigenvalue into 0 and keeps the others, so the largest one of `deflated` is the answer.
    def deflated(x: Matrix) -> Matrix:
        y = x
        for factor in factors:
            y = factor @ y
        return y - x.mean(axis=0)

    if size > MAX_DENSE_WORKERS:
        start = _start_vector(size)
        if np.linalg.norm(deflated(start)) < 1e-12 * np.linalg.norm(start):
            return 0.0  # ARPACK cannot iterate on a zero operator.
        operator = SPARSE_LINALG.LinearOperator((size, size), matvec=deflated, dtype=np.float64)
        symmetric = len(factors) == 1 and abs(factors[0] - factors[0].T).max() < 1e-15
        solve = SPARSE_LINALG.eigsh if symmetric else SPARSE_LINALG.eigs
        # If the iteration does not converge, fall back to the dense computation below.
        with contextlib.suppress(linalg.ArpackNoConvergence):
            largest = solve(
                operator, k=1, v0=start, ncv=80, maxiter=100, tol=1e-9, return_eigenvectors=False
            )
            return float(np.abs(largest).max())
    largest = float(np.abs(np.linalg.eigvals(deflated(np.eye(size)))).max())
    return largest if largest > 1e-14 else 0.0


def _estimate_second_eigenvalue(first: Sequence[Sparse], second: Sequence[Sparse]) -> float:
    """Estimate the second-largest eigenvalue of E[W^T W] from two independent samples.

    The top eigenvalue of one sample's mean is biased upwards, because its eigenvector fits the
    noise. Each sample's eigenvector is therefore evaluated on the mean of the other.
    """
    size = _size(first[0])
    if size == 1:
        return 0.0
    stacked = [scipy.sparse.vstack(drawn, format="csr") for drawn in (first, second)]

    # Multiply x by the mean W^T W of sample k, leaving out the all-ones direction.
    def apply_mean(k: int, x: Matrix) -> Matrix:
        centred = x - x.mean(axis=0)
        y = stacked[k].T @ (stacked[k] @ centred) / len((first, second)[k])
        return y - y.mean(axis=0)

    values: list[float] = []
    for k in (0, 1):
        if size > MAX_DENSE_WORKERS:
            operator = SPARSE_LINALG.LinearOperator(
                (size, size), matvec=functools.partial(apply_mean, k), dtype=np.float64
            )
            _, vectors = SPARSE_LINALG.eigsh(
                operator, k=1, which="LA", v0=_start_vector(size), tol=1e-6
            )
        else:
            _, vectors = np.linalg.eigh(apply_mean(k, np.eye(size)))
        vector = vectors[:, -1]  # The top eigenvector of sample k.
        values.append(float(vector @ apply_mean(1 - k, vector)))
    return max(0.0, sum(values) / 2)


def _size(W: Sparse) -> int:
    """Return n for a matrix of shape (n, n)."""
    return int(W.sum(axis=0).size)


def _start_vector(size: int) -> Matrix:
    """Return a fixed random start vector (n,), which is not aligned with any eigenvector."""
    return np.random.Generator(np.random.PCG64(0)).normal(size=size)
