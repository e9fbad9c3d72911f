"""DeMo: decoupled momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from ..collectives.compressed import sparse_mean_of_used
from ..collectives.unused import mark_unused, unused_in
from ..compression import BlockTopK, Compressed
from ..core.method import Method
from ..core.node import Node
from .compressed_all_reduce import ErrorMemory
from .outer_compression import check_decay


@dataclass(frozen=True, kw_only=True)
class DeMo(Method):
    """DeMo: workers exchange the largest DCT coefficients of their momentum and step by the sign.

        Worker i: e_i <- beta e_i + lr * g_i(x);  q_i = Q(e_i);  e_i <- e_i - q_i
        Every worker: x <- x - lr * sign(mean_i q_i)

    Q is `BlockTopK` of the DCT. Each coefficient is averaged over the workers that sent it, and
    sign(0) = 0. Every step has length lr per element, so use a learning rate like Adam's.

    Args:
        k: The number of coefficients to send per block.
        block: The largest side of a block.
        momentum: beta, the decay factor of the momentum that has not been sent.

    Roles: worker. Messages: Compressed, n-1 per step.
    Reference: Peng et al., "DeMo: Decoupled Momentum Optimization", 2024.
    Differences: the sign is the inner optimizer's gradient. SGD without momentum, optionally with
    weight decay, gives the authors' rule. Convolution kernels and scalars are supported, and
    indices are packed. A parameter that no worker used is skipped, and keeps its momentum.
    """

    k: int = 32
    block: int = 64
    momentum: float = 0.999

    family: ClassVar[str] = "all-reduce"
    messages: ClassVar[tuple[type, ...]] = (Compressed,)
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = None

    def sparsifier(self) -> BlockTopK:
        """Return Q."""
        return BlockTopK(k=self.k, block=self.block, proportional=False, dct=True)

    def validate(self, workers: int) -> None:
        super().validate(workers)
        self.sparsifier()  # Its constructor checks `k` and `block`.
        check_decay("momentum", self.momentum)

    @property
    def needs_whole_vector(self) -> bool:
        return True

    def vector_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return torch.promote_types(dtype, torch.float32)  # 16 bits would round the decay away.

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        memory = node.state(ErrorMemory)  # Its `error` is e_i, the momentum that is still unsent.
        momentum = gradient.vector * node.optimizer.rates
        if memory.error is not None:
            momentum.add_(memory.error, alpha=self.momentum)
        unused = unused_in(node, gradient.vector)
        mean, error, skipped = await sparse_mean_of_used(node, momentum, self.sparsifier(), unused)
        for index in skipped:
            span = node.layout.spans[index]
            error[span] = 0 if memory.error is None else memory.error[span]
        memory.error = error
        # Keep NaN, because `sign` would turn it into 0 and hide a divergence.
        signs = mean.where(mean.isnan(), mean.sign())
        node.apply(mark_unused(node, signs, skipped), taken_at=gradient.version)

    def agreed(self, round: int) -> bool:
        return True
