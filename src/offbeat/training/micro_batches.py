"""Split a gradient's samples into several passes, for `Supervised(micro_batch_size=...)`."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor, nn

from ..problems import DatasetSplit, Problem, Samples, call_model
from ..problems.widening import widening
from .determinism import seeded

MIN_CHECKED = 3
"""The least samples in each half of the check. A contrastive loss doubles from two to four."""
SUM_RATIO = 1.8
"""A loss is a sum if it is this many times as large on a batch as on each half."""


def even_chunks(indices: Tensor, size: int) -> tuple[Tensor, ...]:
    """Split evenly, because batch norm cannot handle a last chunk of one sample."""
    return indices.tensor_split(-(-len(indices) // size))


def micro_batches(indices: Tensor, seed: int, size: int) -> Iterator[tuple[Tensor, int]]:
    """Yield the indices of each pass of a gradient, and the seed with which they are read."""
    chunks = even_chunks(indices, size)
    seeds = np.random.SeedSequence(seed).generate_state(len(chunks), np.uint64) >> 1
    return zip(chunks, seeds.tolist(), strict=True)


@torch.no_grad()
def require_mean_loss(problem: Problem, module: nn.Module, train: Samples) -> None:
    """Raise ValueError if the loss is a sum, whose mean over the passes would be too small.

    It leaves `module` in eval mode.
    """
    half = min(max(problem._pass_size // 2, MIN_CHECKED), len(train) // 2)
    if half == 0:
        return
    module.eval()
    with seeded(0, next(module.parameters()).device):
        few = train.sample(2 * half)
        if isinstance(few, DatasetSplit):
            few = few.in_memory()
        batches = [*few.batches(2 * half), *few.batches(half)]
        loss = widening(problem.loss, module)
        whole, *halves = (loss(call_model(module, x), y).item() for x, y in batches)
    mean = sum(halves) / 2
    if mean and whole / mean > SUM_RATIO:
        raise ValueError(
            f"micro_batch_size needs a loss that is a mean over the samples, but it is {whole:.4g} "
            f"on {2 * half} of them and {mean:.4g} on {half}; use reduction='mean', and multiply "
            f"that loss by {problem.batch_size}, the batch size, to keep the size of the gradient"
        )
