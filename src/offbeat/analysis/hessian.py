"""Eigenvalues, trace and spectral density of the Hessian, from Hessian-vector products."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ..util.arguments import require_at_least
from .objective import (
    Array,
    Batches,
    LossFunction,
    Objective,
    objective,
    require_positive,
)

Operator = Callable[[Array], Array]


@dataclass(frozen=True)
class Estimate:
    """A Monte Carlo estimate."""

    value: float
    standard_error: float


@dataclass(frozen=True, eq=False)
class SpectralDensity:
    """A smoothed density of eigenvalues that integrates to 1 over `grid`."""

    grid: Array
    density: Array


def hessian_eigenvalues(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    k: int = 1,
    *,
    tolerance: float = 1e-3,
    seed: int = 0,
) -> Array:
    """Return the `k` largest eigenvalues of the Hessian in descending order, with multiplicity.

    Uses restarted Lanczos iteration with a basis of `2k + 8` vectors. `tolerance` is relative.

    Raises:
        RuntimeError: If autograd's second derivative disagrees with finite differences.
    """
    require_at_least(1, k=k)
    require_positive("tolerance", tolerance)
    with objective(model, loss_function, batches, seed) as f:
        return top_eigenpairs(f, k, tolerance)[0]


def top_eigenpairs(f: Objective, k: int, tolerance: float = 1e-3) -> tuple[Array, Tensor]:
    """Return the `k` largest eigenvalues, descending, and the first one's unit eigenvector."""
    if k > f.size:
        raise ValueError(f"k must be at most the number of parameters, {f.size}, not {k}")

    def multiply(vector: Array) -> Array:
        return f.hessian_product(torch.tensor(vector.ravel()).to(f.center)).cpu().double().numpy()

    if f.size <= 2 * (2 * k + 8):  # Building the full Hessian is about as cheap as Lanczos.
        values, vectors = np.linalg.eigh(np.stack([multiply(row) for row in np.eye(f.size)]))
    else:
        values, vectors = _lanczos(multiply, f.size, k, tolerance)
        # One Lanczos run may find only one eigenvector of a repeated eigenvalue. Search the
        # orthogonal complement of the eigenvectors found until it has no larger eigenvalue.
        for _ in range(k - 1):
            smallest, scale = values.min(), np.abs(values).max()
            deflated = partial(_multiply_deflated, multiply, vectors, smallest - scale)
            (value,), vector = _lanczos(deflated, f.size, 1, tolerance)
            if value <= smallest + tolerance * max(abs(smallest), tolerance * scale):
                break
            index = values.argmin()
            values[index], vectors[:, index] = value, vector[:, 0]
    order = np.argsort(-values)[:k]
    return values[order], torch.tensor(vectors[:, order[0]]).to(f.center)


def _lanczos(multiply: Operator, size: int, k: int, tolerance: float) -> tuple[Array, Array]:
    """Return `k` large eigenvalues (k,) of a symmetric operator, and their vectors (size, k)."""
    from scipy.sparse import linalg
    from threadpoolctl import ThreadpoolController

    start = F.normalize(torch.randn(size, dtype=torch.float64), dim=0).numpy()
    # A relative tolerance cannot be met at an eigenvalue of zero, so shift the spectrum.
    shift = float(np.linalg.norm(multiply(start))) or 1.0
    arpack: Any = linalg  # For the type checker.
    shifted = arpack.LinearOperator(
        (size, size), matvec=lambda x: multiply(x.ravel()) + shift * x.ravel(), dtype=np.float64
    )
    # The BLAS threads of SciPy and NumPy spin while PyTorch's compute. Only their wheels have a
    # library of this name, so PyTorch keeps its threads even if it also uses OpenBLAS.
    with ThreadpoolController().select(prefix="libscipy_openblas").limit(limits=1):
        values, vectors = arpack.eigsh(
            shifted, k, which="LA", v0=start, ncv=2 * k + 8, tol=tolerance
        )
    return values - shift, vectors


def _multiply_deflated(multiply: Operator, vectors: Array, floor: float, x: Array) -> Array:
    """Multiply by the operator whose eigenvalues along `vectors` are replaced with `floor`."""
    projection = vectors @ (vectors.T @ x)
    product = multiply(x - projection)
    return product - vectors @ (vectors.T @ product) + floor * projection


def hessian_trace(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    *,
    probes: int = 32,
    seed: int = 0,
) -> Estimate:
    """Estimate the trace of the Hessian with Hutchinson's method.

    The result is exact if the model has at most `probes` parameters.
    """
    require_at_least(2, probes=probes)
    with objective(model, loss_function, batches, seed) as f:
        if f.size <= probes:
            basis = (F.one_hot(k, f.size).to(f.center) for k in torch.arange(f.size))
            return Estimate(sum(float(e @ f.hessian_product(e)) for e in basis), 0.0)
        signs = (torch.empty_like(f.center).bernoulli_(0.5) * 2 - 1 for _ in range(probes))
        values = np.array([float(v @ f.hessian_product(v)) for v in signs])
    return Estimate(float(values.mean()), float(values.std(ddof=1) / probes**0.5))


def spectral_density(
    model: nn.Module,
    loss_function: LossFunction,
    batches: Batches,
    *,
    steps: int = 32,
    probes: int = 2,
    seed: int = 0,
) -> SpectralDensity:
    """Estimate the density of the Hessian's eigenvalues.

    Uses stochastic Lanczos quadrature. More `steps` resolve finer detail; more `probes` reduce the
    variance.
    """
    require_at_least(2, steps=steps)
    require_at_least(1, probes=probes)
    with objective(model, loss_function, batches, seed) as f:
        quadratures = [_quadrature(f, steps) for _ in range(probes)]
    centers, weights = (np.concatenate(column) for column in zip(*quadratures, strict=True))
    low, high = min(0.0, centers.min()), max(0.0, centers.max())
    low, high = (low, high) if low < high else (-1.0, 1.0)
    margin = 2 / steps * (high - low)
    grid = np.linspace(low - margin, high + margin, 16 * steps)
    # The Gaussian's width is that of Papyan, "Traces of Class/Cross-Class Structure Pervade Deep
    # Learning Spectra" (2020), with kappa = 3.
    width = np.ptp(grid) / ((steps - 1) * np.sqrt(8 * np.log(3)))
    kernels = np.exp(-0.5 * ((grid[:, None] - centers) / width) ** 2) / (width * np.sqrt(2 * np.pi))
    return SpectralDensity(grid, kernels @ weights / probes)


def _quadrature(f: Objective, steps: int) -> tuple[Array, Array]:
    """Return approximate eigenvalues and their weights, from Lanczos on one random vector."""
    from scipy.linalg import eigh_tridiagonal

    vector, previous = F.normalize(torch.randn_like(f.center), dim=0), torch.zeros_like(f.center)
    # The iteration builds a tridiagonal matrix, whose off-diagonal holds the residuals' norms.
    diagonal, norms = list[float](), [0.0]
    for _ in range(min(steps, f.size)):
        product = f.hessian_product(vector)
        diagonal.append(float(product @ vector))
        residual = product - diagonal[-1] * vector - norms[-1] * previous
        norms.append(float(residual.norm()))
        if norms[-1] <= torch.finfo(vector.dtype).eps * float(product.norm()):
            break  # Every distinct eigenvalue has been found.
        vector, previous = residual / norms[-1], vector
    eigenvalues, vectors = eigh_tridiagonal(np.array(diagonal), np.array(norms[1:-1]))
    return eigenvalues, vectors[0] ** 2
