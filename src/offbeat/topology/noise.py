"""How well gossip averages the gradient noise of its workers.

The spectral gap can rank graphs differently. With 16 workers, Metropolis-Hastings weights and a
decay of 0.9, a star has a gap of 0.063 and 2.3 effective neighbors, and two cliques have a gap of
0.023 and 9.5. Both functions assume that workers average after the gradient step, as
`StochasticGradientPush` does; `DPSGD` averages before it.

Study files can use both functions in their expressions; see `studies/probes.py`.

Reference: Vogels, Hendrikx and Jaggi, "Beyond spectral gap: the role of the topology in
decentralized learning", NeurIPS 2022.
"""

from __future__ import annotations

import math

import numpy as np

from . import Topology
from .mixing import Matrix
from .spectra import SPARSE_LINALG, are_doubly_stochastic, first_matrices


def effective_neighbors(topology: Topology, size: int, decay: float) -> float:
    """Return the factor, from 1 to `size`, by which gossip lowers the mean variance of a worker.

    The workers follow x <- W (sqrt(decay) x + e) with independent noise e, and are observed at the
    end of a period. A `decay` near 1 stands for a small learning rate, at which noise has time to
    spread. Raises ValueError unless 0 <= decay < 1 and W is doubly stochastic.
    """
    if not 0 <= decay < 1:
        raise ValueError(f"decay is {decay}; it must be at least 0 and below 1")
    matrices, covariance = _doubly_stochastic_matrices(topology, size), np.zeros((size, size))
    # Iterate until the noise of the first round has decayed to 1e-12 of its variance.
    rounds = math.log(1e-12) / math.log(decay) if decay else 1
    for _ in range(math.ceil(rounds / len(matrices))):
        for W in matrices:
            covariance = W @ (decay * covariance + np.eye(size)) @ W.T
    return size / (1 - decay) / float(np.trace(covariance))


def quadratic_rate(topology: Topology, size: int, lr: float, noise: float) -> float:
    """Return the fraction of the expected squared error that a step removes in the long run.

    The workers take an SGD step on an isotropic quadratic and then average. A negative result
    means divergence. `noise` is E|g|^2 / |x - x*|^2, which is 1 + (d + 1) / b for least squares
    on batches of b standard normal inputs in d dimensions.
    """
    matrices = _doubly_stochastic_matrices(topology, size)

    # One period maps the (n, n) second moments of the workers' errors linearly to new ones. The
    # largest eigenvalue of that map is the factor by which the squared error changes.
    def apply_period(vector: Matrix) -> Matrix:
        moments = vector.reshape(size, size)
        for W in matrices:
            gradient_noise = (noise - 1) * lr**2 * np.diag(moments.diagonal())
            moments = W @ ((1 - lr) ** 2 * moments + gradient_noise) @ W.T
        return moments.ravel()

    start = np.ones(size**2)
    operator = SPARSE_LINALG.LinearOperator(
        (size**2, size**2), matvec=apply_period, dtype=np.float64
    )
    growth = SPARSE_LINALG.eigs(operator, k=1, v0=start)[0] if size > 1 else apply_period(start)
    return 1 - float(abs(growth[0])) ** (1 / len(matrices))


def _doubly_stochastic_matrices(topology: Topology, size: int) -> list[Matrix]:
    matrices = first_matrices(topology, size)
    if not are_doubly_stochastic(matrices):
        name = type(topology).__name__
        raise ValueError(f"{name} is not doubly stochastic; wrap it in MetropolisHastings")
    return [W.toarray() for W in matrices]
