"""Divide classes among workers with Dirichlet proportions, so that all get equally many samples.

The functions take the sample indices of each class, and the size of each worker's shard.
"""

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

SMALLEST_ALPHA = 1e-9
"""Below it, the scaled proportions no longer change."""
SCALINGS = 50
"""The iterations in each stage of `_scaled`. They misplace under 1% of the samples."""


def balanced_parts(
    classes: list[Tensor], sizes: list[int], alpha: float, generator: np.random.Generator
) -> list[list[Tensor]]:
    """Return the pieces of each worker's shard."""
    shape = len(sizes), len(classes)
    logits = _log_gamma(max(alpha, SMALLEST_ALPHA), shape, generator)
    counts = _scaled(logits, np.array(sizes), np.array([len(samples) for samples in classes]))
    # A random offset for each class keeps the rounding from favoring any rank.
    cuts = (counts.cumsum(0)[:-1] + generator.random(len(classes))).astype(np.int64)
    pieces = [samples.tensor_split(cuts[:, k].tolist()) for k, samples in enumerate(classes)]
    # Rounding leaves some workers a few samples too many, which go to those with too few.
    kept: list[Tensor] = []
    surplus: list[Tensor] = []
    for part, size in zip(zip(*pieces, strict=True), sizes, strict=True):
        samples = torch.cat(part)
        samples = samples[torch.from_numpy(generator.permutation(len(samples)))]
        kept.append(samples[:size])
        surplus.append(samples[size:])
    missing = [size - len(samples) for samples, size in zip(kept, sizes, strict=True)]
    return [list(part) for part in zip(kept, torch.cat(surplus).split(missing), strict=True)]


def _scaled(
    logits: NDArray[np.float64], rows: NDArray[np.int64], columns: NDArray[np.int64]
) -> NDArray[np.float64]:
    """Scale the rows and columns of exp(logits) to these sums, by Sinkhorn's iteration.

    With a small alpha, that matrix underflows and the iteration stalls. So begin with a root of it,
    and square the result after each stage.
    """
    squarings = math.ceil(math.log2(max(1.0, np.ptp(logits))))
    matrix = np.exp((logits - logits.max()) / 2**squarings)
    for stage in range(squarings + 1):
        if stage:
            matrix = matrix**2
        row_factors = np.ones(len(rows))
        column_factors = np.ones(len(columns))
        for _ in range(SCALINGS):
            row_factors = rows / (matrix @ column_factors)
            column_factors = columns / (row_factors @ matrix)
        matrix *= np.outer(row_factors, column_factors)
    return matrix


def parts_in_turn(
    classes: list[Tensor], sizes: list[int], alpha: float, generator: np.random.Generator
) -> list[list[Tensor]]:
    """Like `balanced_parts`, but each worker in turn fills its shard from what is left."""
    left = np.array([len(samples) for samples in classes])
    counts = np.zeros((len(sizes), len(classes)), dtype=np.int64)
    for taken, size in zip(counts, sizes, strict=True):
        logits = _log_gamma(alpha, (len(classes),), generator)
        while taken.sum() < size:
            shares = torch.from_numpy(np.where(left > 0, logits, -np.inf)).softmax(0).numpy()
            drawn = np.minimum(generator.multinomial(size - taken.sum(), shares), left)
            taken += drawn
            left -= drawn
    pieces = [samples.split(counts[:, k].tolist()) for k, samples in enumerate(classes)]
    return [list(part) for part in zip(*pieces, strict=True)]


def _log_gamma(
    alpha: float, shape: tuple[int, ...], generator: np.random.Generator
) -> NDArray[np.float64]:
    """Return the logarithms of Gamma(alpha) variates, which underflow if alpha is small."""
    logits = np.log(generator.gamma(alpha + 1, size=shape))
    return logits - generator.exponential(size=shape) / alpha
