"""PowerSGD: low-rank gradient compression compatible with all-reduce."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..collectives.unused import unused_in
from ..core.costs import charge, timed_model
from ..core.method import Method
from ..core.node import Node, stable_hash
from ..tensors.missing import mark_missing, missing_tensors
from ..tensors.parameters import Layout


@dataclass(frozen=True, kw_only=True)
class Matrix:
    """A compressed parameter tensor: its slice of the vector, and its shape (n, m) as a matrix."""

    span: slice
    rows: int
    columns: int
    rank: int
    """The approximation rank r, at most min(n, m)."""


@dataclass
class LowRank:
    """A worker's state for each compressed matrix, in layout order."""

    errors: list[Tensor] = field(default_factory=list[Tensor])
    """E (n, m), the compression error that this worker has not sent yet."""
    factors: list[Tensor] = field(default_factory=list[Tensor])
    """Q (m, r), the warm start of the next power iteration. It is the same on every worker."""


def orthonormal(P: Tensor) -> Tensor:
    """Return an orthonormal basis (n, r) for the columns of P (n, r)."""
    # QR factorization is not available in half precision.
    return torch.linalg.qr(P.to(torch.promote_types(P.dtype, torch.float32))).Q.to(P.dtype)


@dataclass(frozen=True, kw_only=True)
class PowerSGD(Method):
    """All-reduce SGD on a rank-r approximation of every gradient matrix, with error feedback.

        Compress: M_i = G_i + E_i;  P = orthonormal(mean_i M_i Q);  Q_i = M_i^T P;  Q <- mean_i Q_i
        Update: E_i <- M_i - P Q_i^T;  X <- X - lr * P Q^T

    X is a parameter matrix, G_i its gradient and E_i the error. Each step runs one power iteration,
    warm-started from the previous Q. P and Q are linear in M, so each is computed with an
    all-reduce. The second depends on the result of the first, so PowerSGD is a method rather than a
    `Compressor`. A tensor of shape (n, ...) is treated as a matrix with n rows. Vectors, and
    matrices that would compress poorly, are averaged uncompressed.

    Args:
        rank: r, the rank of the approximation.
        min_compression_rate: A matrix is compressed only if n m exceeds (n + m) r, the size of its
            factors, by more than this factor.

    Roles: worker. Messages: all-reduce.
    Reference: Vogels et al., "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization", NeurIPS 2019, algorithms 1 and 2.
    Differences: adds min_compression_rate, like PyTorch's hook. Momentum comes from the inner
    optimizer. The hook subtracts P Q^T to compute E_i, so E_i here exceeds the hook's by the sum of
    P (Q - Q_i)^T over all steps. Updates depend only on the mean of E_i, which is the same.
    Subtracting P Q_i^T also removes the differences between workers within the span of P. A
    worker that did not use a matrix adds nothing to its P.
    """

    rank: int = 2
    min_compression_rate: float = 2.0

    family: ClassVar[str] = "all-reduce"
    averages_gradients: ClassVar[bool] = True
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"min_compression_rate": math.inf}

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.rank < 1:
            raise ValueError(f"rank is {self.rank}; it must be at least 1")
        if not self.min_compression_rate >= 1:
            raise ValueError(
                f"min_compression_rate is {self.min_compression_rate:g}; it must be at least 1"
            )

    @property
    def needs_whole_vector(self) -> bool:
        return True

    def matrices(self, layout: Layout) -> list[Matrix]:
        """Return the tensors that are compressed."""
        matrices: list[Matrix] = []
        for span, shape, size in zip(layout.spans, layout.shapes, layout.sizes, strict=True):
            n = shape[0] if len(shape) > 1 else 0  # 0 makes a vector fail the test below.
            m = size // n if n else 0
            r = min(self.rank, n, m)
            if (n + m) * r * self.min_compression_rate < n * m:
                matrices.append(Matrix(span=span, rows=n, columns=m, rank=r))
        return matrices

    def reduced_sizes(self, layout: Layout) -> tuple[int, int]:
        """Return the number of elements in the first and the second all-reduce of a step."""
        # The first has the uncompressed tensors and each P (n, r). The second has each Q (m, r).
        matrices = self.matrices(layout)
        saved = sum(M.rows * (M.columns - M.rank) for M in matrices)
        return layout.size - saved, sum(M.columns * M.rank for M in matrices)

    def first_factors(self, layout: Layout, like: Tensor, seed: int) -> list[Tensor]:
        """Return the initial standard normal Q (m, r) of each matrix, the same on every worker."""
        generator = torch.Generator().manual_seed(stable_hash((seed, "PowerSGD")))
        return [
            torch.randn(M.columns, M.rank, generator=generator, dtype=like.dtype).to(like.device)
            for M in self.matrices(layout)
        ]

    async def step(self, node: Node) -> None:
        matrices, state = self.matrices(node.layout), node.state(LowRank)
        if matrices and not state.factors:
            state.factors = self.first_factors(node.layout, node.parameters, node.seed)
            state.errors = [node.parameters.new_zeros(M.rows, M.columns) for M in matrices]
        gradient = await node.gradient()
        mean = gradient.vector.clone()  # The local gradient, which is averaged in place below.
        uncompressed = [mean[span] for span in _uncompressed_spans(node.layout, matrices)]
        Ms = [
            mean[matrix.span].view_as(error) + error
            for matrix, error in zip(matrices, state.errors, strict=True)
        ]
        Ps = [M @ Q for M, Q in zip(Ms, state.factors, strict=True)]
        if node.skips_missing:
            # Mark the P of an unused matrix, and no other. Its mean is marked if nobody used it.
            unused = [node.layout.spans[index] for index in unused_in(node, mean)]
            for matrix, P in zip(matrices, Ps, strict=True):
                if matrix.span in unused:
                    mark_missing(P)
                else:
                    P.add_(0.0)
        # The simulator may time the messages of a larger model than the one being trained. That
        # model then decides the sizes of the two all-reduces, and whether there is a second one.
        model = timed_model(node)
        first_size, second_size = self.reduced_sizes(model.layout) if model else (0, 0)
        compresses = second_size > 0 if model else bool(matrices)
        if compresses:
            charge(node, "compress")
        means = await _all_reduce(node, [*uncompressed, *Ps], first_size)
        for view in uncompressed:  # Write their means into `mean`, leaving those of the Ps.
            view.copy_(means.pop(0))
        if matrices:
            skipped = missing_tensors(means) if node.skips_missing else []
            Ps = [orthonormal(P) for P in means]
            Qs = [M.T @ P for M, P in zip(Ms, Ps, strict=True)]
            mean_Qs = await _all_reduce(node, Qs, second_size)
            for i, matrix in enumerate(matrices):
                if i not in skipped:  # Otherwise, it stays marked, and keeps its E and Q.
                    state.errors[i] = Ms[i] - Ps[i] @ Qs[i].T
                    state.factors[i] = mean_Qs[i]
                    mean[matrix.span] = (Ps[i] @ mean_Qs[i].T).view(-1)
        elif compresses:  # Only the timed model has matrices, so reduce a placeholder.
            await _all_reduce(node, [mean[:1]], second_size)
        if compresses:
            charge(node, "decompress")
        node.apply(mean, taken_at=gradient.version)

    def agreed(self, round: int) -> bool:
        return True


def _uncompressed_spans(layout: Layout, matrices: list[Matrix]) -> list[slice]:
    """Return the slices of the tensors that are averaged uncompressed."""
    compressed = [matrix.span for matrix in matrices]
    return [span for span in layout.spans if span not in compressed]


async def _all_reduce(node: Node, tensors: list[Tensor], timed_size: int) -> list[Tensor]:
    """Return each tensor's mean over all workers, using one collective.

    If the simulator times a larger model, the collective counts as `timed_size` elements.
    """
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
    if model := timed_model(node):
        model.declare(flat, timed_size * model.itemsize)
    mean = await node.all_reduce(flat)
    parts = mean.split([tensor.numel() for tensor in tensors])
    return [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
