"""Gradient backend that accumulates, for `full_batch` and for `micro_batch_size`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import torch
from torch import Tensor, nn

from ..problems import Problem, Samples, call_model
from ..problems.batch import Batch
from ..problems.evaluation import evaluation_batch_size
from ..problems.means import (
    CHECKED_BATCHES,
    CountedBatches,
    batch_dependence,
    batch_mean,
    weighted_on_device,
)
from ..problems.seeding import GlobalRandomState
from ..problems.supervised import micro_batch_size_of, penalty_of
from ..problems.widening import widening
from ..tensors.batch_norm import is_batch_norm
from ..tensors.missing import mark_only
from ..util.torch_private import Dropout
from .determinism import fork_generators, seed_generators, seed_python_generators
from .gradient_backends import EvaluationBuffer, Evaluator, PendingGradient
from .loading import BatchLoader
from .loss_scaling import Backward
from .micro_batches import even_chunks, micro_batches
from .thread_checks import MAX_SAVED_BYTES, saved_sizes


def chunk_size(
    problem: Problem, module: nn.Module, train: Samples, shard_size: int
) -> tuple[int, str | None]:
    """Return the samples per forward pass, and a note if the gradient depends on that number.

    If it does, as with batch norm, a whole shard is computed in one pass if its activations fit in
    1 GiB, and there is no note. Do not train `module` afterwards, because its dropout may be
    turned off.
    """
    with fork_generators(next(module.parameters()).device), GlobalRandomState(0).active():
        size = max(problem._pass_size, evaluation_batch_size(problem, module, train))
        if size >= shard_size:
            return size, None
        subset = train.sample(CHECKED_BATCHES * size)
        saved_bytes = sum(
            n * itemsize for n, itemsize in saved_sizes(module, next(subset.batches(size)))
        )
        for layer in module.modules():
            if isinstance(layer, Dropout):
                layer.eval()  # Random losses could not be compared.
        if any(is_batch_norm(layer) and layer.training for layer in module.modules()):
            reason = "batch norm normalizes each chunk separately"
        else:
            loss = widening(problem.loss, module)
            reason = batch_dependence(module, loss, CountedBatches.read(subset, size))
    if reason is None:
        return size, None
    # Use one pass if the activations of a whole shard, extrapolated from one chunk, fit.
    if saved_bytes * shard_size <= MAX_SAVED_BYTES * size:
        return shard_size, None
    return size, f"full_batch: the gradient depends on its chunks of {size:,} samples: {reason}"


class FullBatchEvaluator(Evaluator):
    """Accumulates each gradient over chunks of `chunk_size` samples, to bound memory.

    See `ExperimentSetup` for `marks` and `scales_loss`.
    """

    def __init__(
        self,
        module: nn.Module,
        problem: Problem,
        loader: BatchLoader,
        chunk_size: int,
        *,
        marks: bool = False,
        scales_loss: bool = False,
    ) -> None:
        self._marks = marks
        self._backward = Backward(module, scales=scales_loss)
        self.buffer = EvaluationBuffer(module)
        self._problem = problem
        self._loss = widening(problem.loss, module)
        self._loader = loader
        self._chunk_size = chunk_size

    def answer(self, job: PendingGradient) -> None:
        chunks = self._chunks(job)
        self.accumulate(job, ((self._loader.read(rows, seed), len(rows)) for rows, seed in chunks))

    def accumulate(self, job: PendingGradient, chunks: Iterable[tuple[Batch, int]]) -> None:
        """Set the job's gradient and loss to weighted means over batches of these sizes."""
        buffer = self.buffer
        buffer.hold(job.snapshot)
        seed_generators(job.seed, job.snapshot.device)
        seed_python_generators(job.seed)
        dtype = torch.promote_types(job.snapshot.dtype, torch.float32)
        mean, total_weight = torch.zeros_like(job.snapshot, dtype=dtype), 0.0
        losses: list[tuple[Tensor, float]] = []
        # The parameters that no chunk has used so far. They are marked, so that steps skip them.
        missing = set(range(len(buffer.parameters)))
        for batch, samples in chunks:
            forward = partial(self._forward, batch, samples)
            loss, weight = forward()
            if weight:
                total_weight += weight
                tensors, unused = self._backward.gradients(loss, lambda again=forward: again()[0])
                missing &= unused
                mean.lerp_(buffer.layout.flatten(tensors).to(dtype), weight / total_weight)
                losses.append((loss.detach().clone(), weight))
        job.loss = mean_loss((loss.item(), weight) for loss, weight in losses)
        job.vector = self._marked(mean.to(job.snapshot.dtype), missing)

    def add_on_device(
        self, snapshot: Tensor, mean: Tensor, total_weight: Tensor, batch: Batch, samples: int
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Take one step of `accumulate` without waiting, unless the chunk has no weight.

        Returns the chunk's loss and weight, and the job's gradient if this chunk is its last.
        """
        self.buffer.hold(snapshot)
        outputs = call_model(self.buffer.module, batch[0])
        loss, weight = weighted_on_device(self._loss, outputs, batch[1], samples)
        loss = self._with_penalty(loss)
        tensors, unused = self._backward.gradients(loss, None)
        share = weight / total_weight.add_(weight)
        mean.lerp_(self.buffer.layout.flatten(tensors).to(mean.dtype), share.to(mean.dtype))
        return loss.detach(), weight, self._marked(mean.to(snapshot.dtype, copy=True), unused)

    def _marked(self, gradient: Tensor, missing: set[int]) -> Tensor:
        return mark_only(gradient, self.buffer.layout, missing) if self._marks else gradient

    def release(self) -> None:
        self.buffer.release()

    def _chunks(self, job: PendingGradient) -> Iterator[tuple[Tensor, int]]:
        """Yield the indices and the seed of each chunk. Those of micro-batches are known ahead."""
        if micro_batch_size_of(self._problem) is not None:
            return micro_batches(job.indices, job.seed, self._chunk_size)
        chunks = even_chunks(job.indices, self._chunk_size)
        return ((chunk, int(torch.randint(1 << 62, ()))) for chunk in chunks)

    def _forward(self, batch: Batch, samples: int) -> tuple[Tensor, float]:
        """Return a chunk's loss and its weight, which is 0 if all of its targets are ignored."""
        inputs, targets = batch
        outputs = call_model(self.buffer.module, inputs)
        mean = batch_mean(self._loss, outputs, targets, samples)
        if mean is None:
            return torch.zeros(()), 0.0
        return self._with_penalty(mean.value), mean.weight

    def _with_penalty(self, loss: Tensor) -> Tensor:
        """Add the penalty to a chunk's loss. The mean over the chunks counts it once."""
        penalty = penalty_of(self._problem)
        return loss if penalty is None else loss + penalty(self.buffer.module)


def mean_loss(chunks: Iterable[tuple[float, float]]) -> float:
    """Return the mean of losses with these positive weights, or 0 if there are none."""
    mean = total_weight = 0.0
    for loss, weight in chunks:
        total_weight += weight
        mean += (loss - mean) * weight / total_weight
    return mean
