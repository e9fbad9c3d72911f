"""SparseLoCo."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from ..collectives import sparse_mean
from ..compression import BlockTopK, Compressed
from ..core.costs import charge
from ..core.node import Node
from ..tensors.flat_optimizer import OuterOptimizer
from ..util.fields import FRACTIONAL, OMIT_DEFAULT
from .compressed_all_reduce import ErrorMemory
from .diloco import check_outer_settings, nesterov, outer_step
from .local_sgd import LocalSGD
from .outer_compression import check_decay


@dataclass(frozen=True, kw_only=True)
class SparseLoCo(LocalSGD):
    """SparseLoCo: H local steps, then an outer step on sparse, quantized changes.

        After H local steps: e_i <- beta e_i + a (theta - x_i);  q_i = Q(e_i);  e_i <- e_i - q_i
        Outer step: theta <- theta - a * mean_i q_i;  x_i <- theta

    Q is `BlockTopK`. Each entry is averaged over the workers that sent it. Error feedback takes the
    place of outer momentum.

    Args:
        local_steps: H, the number of local steps per outer step.
        outer_lr: a. As in the authors' code it is applied twice, so the effective value is a^2.
        error_decay: beta, the decay factor of the error that has not been sent.
        k: The number of entries to send of a full block. Smaller blocks send proportionally fewer.
        block: The largest side of a block.
        bits: Bits per sent value, or None to send values exactly.
        outer_warmup: The number of initial outer steps that average the parameters with an
            uncompressed all-reduce. This keeps the large early changes out of e_i.

    Roles: worker. Messages: Compressed, n-1 per outer step; all-reduce during warm-up.
    Reference: Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
    Differences: the defaults are those of the authors' 512M configuration, which uses AdamW as the
    inner optimizer. Convolution kernels and scalars are supported, and indices and codes are
    packed. Evaluation uses the mean over workers.
    """

    local_steps: int = 15
    outer_lr: float = 1.0
    error_decay: float = 0.95
    k: int = 128
    block: int = 64
    bits: int | None = 2
    outer_warmup: int = field(default=0, metadata=OMIT_DEFAULT | FRACTIONAL)

    messages: ClassVar[tuple[type, ...]] = (Compressed,)
    outer_steps: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"local_steps": 1_000_000}
    fixed_membership: ClassVar[str | None] = "a worker that joins would repeat its peer's error"

    def sparsifier(self) -> BlockTopK:
        """Return Q."""
        return BlockTopK(k=self.k, block=self.block, bits=self.bits)

    def validate(self, workers: int) -> None:
        super().validate(workers)
        self.sparsifier()  # Its constructor checks `k`, `block` and `bits`.
        check_outer_settings(self.outer_lr, 0.0, self.outer_warmup)
        check_decay("error_decay", self.error_decay)

    @property
    def needs_whole_vector(self) -> bool:
        return True

    async def step(self, node: Node) -> None:
        self._outer_optimizer(node)  # Create it now, so that theta starts at the initial model.
        await super().step(node)

    async def synchronize(self, node: Node) -> None:
        outer, memory = self._outer_optimizer(node), node.state(ErrorMemory)
        change = outer.pseudo_gradient(node.parameters)
        is_warmup = node.round < self.outer_warmup * self.local_steps
        if is_warmup:
            mean = await node.all_reduce(change)
        else:
            change.mul_(self.outer_lr)
            if memory.error is not None:
                change.add_(memory.error, alpha=self.error_decay)
            mean, memory.error = await sparse_mean(node, change, self.sparsifier())
        charge(node, "optimizer")  # Count the outer step in simulated time.
        node.load(outer_step(outer, mean, is_warmup=is_warmup))

    def _outer_optimizer(self, node: Node) -> OuterOptimizer:
        return nesterov(node, "theta", node.parameters, self.outer_lr, momentum=0.0)
