"""All-reduce SGD with compressed gradients."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from ..collectives import ring_mean
from ..collectives.unused import exchange_with_unused, mark_unused, unused_in
from ..compression import Compressed, Compressor, Identity, TopK, compress, decompress
from ..compression.compressor import check_error_feedback
from ..core.method import Method
from ..core.node import Node


@dataclass
class ErrorMemory:
    error: Tensor | None = None
    """e (d,), the compression error that this worker has not sent yet. None means zero."""


@dataclass(frozen=True, kw_only=True)
class CompressedAllReduceSGD(Method):
    """Synchronous SGD on compressed gradients, with error feedback.

        Worker i: q_i = Q(g_i(x) + e_i);  e_i <- g_i(x) + e_i - q_i
        Every worker: x <- x - lr * mean_i q_i

    The compression error e_i is sent later, so no part of a gradient is lost. Workers all-gather
    the q_i, because a sum of compressed vectors generally has no equally compact form.

    Args:
        compressor: Q. Must be contractive when error feedback is enabled.
        error_feedback: If False, e_i stays zero. Disable it for an unbiased Q, such as `QSGD`.

    Roles: worker. Messages: Compressed, n-1 per step.
    Reference: Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression
    Schemes", ICML 2019, algorithm 2; Stich et al., "Sparsified SGD with Memory", NeurIPS 2018,
    algorithm 1.
    Differences: e_i accumulates gradients instead of updates lr * g_i, which is equivalent at a
    constant learning rate. Momentum is applied to the mean. The summation order matches
    `AllReduceSGD`, so `Identity` gives bitwise identical results. A worker sends its error for a
    parameter only in steps in which it uses that parameter.
    """

    compressor: Compressor = field(default_factory=TopK)
    error_feedback: bool = True

    family: ClassVar[str] = "all-reduce"
    averages_gradients: ClassVar[bool] = True
    messages: ClassVar[tuple[type, ...]] = (Compressed,)
    synchronous: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {"compressor": Identity()}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        check_error_feedback(self.compressor, enabled=self.error_feedback)

    @property
    def needs_whole_vector(self) -> bool:
        # Return True even for the elementwise `Half`. `distribute` also takes it to mean that the
        # mean gradient loses the -0.0 that marks unused parameters (see `tensors.missing`).
        return self.compressor != Identity()

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        memory = node.state(ErrorMemory)
        corrected = gradient.vector if memory.error is None else gradient.vector + memory.error
        unused = unused_in(node, gradient.vector)
        # Hold back the errors of unused parameters, which would be lost if the step skips them.
        offered = mark_unused(node, corrected.clone(), unused) if unused else corrected
        sent = compress(node, self.compressor, offered, node.layout)
        gathered, skipped = await exchange_with_unused(node, self.compressor, sent, unused)
        vectors = [decompress(node, self.compressor, each, node.layout) for each in gathered]
        if self.error_feedback:
            memory.error = corrected - mark_unused(node, vectors[node.rank], skipped)
        mean = ring_mean(vectors)
        if node.skips_missing:  # Adding 0.0 removes any -0.0 to which the compressor has rounded.
            mark_unused(node, mean.add_(0.0), skipped)
        node.apply(mean, taken_at=gradient.version)

    def agreed(self, round: int) -> bool:
        return True
