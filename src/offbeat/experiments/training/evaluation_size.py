"""Choose the number of samples in each forward pass of an evaluation.

Small batches pay Python's overhead too often, and large ones overflow the CPU cache. The size
follows from the model's activations and not from measured times, so that runs are reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...problems import DatasetSplit, Problem, Samples, Split, call_model
from ...problems.evaluation import MAX_BATCH, evaluation_batch_size, mean_metrics
from .thread_checks import is_compiled

ACTIVATION_BYTES = 8 << 20
"""The size that the largest tensor of a forward pass should have."""
MIN_BATCH = 64
"""Smaller batches would use each weight too rarely to repay loading it."""
CHECKED_BATCH = 16
"""The size of the batches that test whether the metrics depend on the size."""
TOLERANCE = 1e-5
"""The relative change of a metric that counts as rounding."""


class _LargestResult(TorchFunctionMode):
    """Finds the size in bytes of the largest tensor that an operation returns."""

    nbytes = 1

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor):
            self.nbytes = max(self.nbytes, result.numel() * result.itemsize)
        return result


def fastest_batch_size(problem: Problem, module: nn.Module, samples: Samples) -> int:
    """Return the size that suits the model, or `evaluation_batch_size` if the metrics would change.

    Call this in eval mode and without gradients. It changes the module's trainable parameters.
    """
    usual = evaluation_batch_size(problem, module, samples)
    is_uniform = isinstance(samples, DatasetSplit) and samples.is_uniform(problem.batch_size)
    is_on_cpu = all(parameter.is_cpu for parameter in module.parameters())
    if not (is_uniform or isinstance(samples, Split)) or not is_on_cpu or is_compiled(module):
        return usual
    count = min(problem.batch_size, len(samples))
    try:
        with _LargestResult() as largest:
            call_model(module, next(samples.batches(count))[0])
        fitting = max(ACTIVATION_BYTES * count // largest.nbytes, min(MIN_BATCH, usual))
        size = min(fitting, MAX_BATCH if is_uniform else usual)
        if min(size, len(samples)) == min(usual, len(samples)):
            return usual
        return size if _ignores_batch_size(problem, module, samples) else usual
    except Exception:  # The model, the loss or the data needs batches of the usual size.
        return usual


def _ignores_batch_size(problem: Problem, module: nn.Module, samples: Samples) -> bool:
    """Return whether a few samples give the same metrics in one batch as in several."""
    for parameter in module.parameters():
        if parameter.requires_grad and not parameter.any():
            parameter.normal_(std=0.1)  # A last layer of zeros would hide any dependence.
    size = min(problem.batch_size, CHECKED_BATCH)
    few = samples.sample(3 * size)
    whole, parts = (mean_metrics(problem, module, few, each) for each in (3 * size, size))
    # A dataset's metrics are means over its batches. Others than these may agree by chance, as the
    # recall of a rare class does. A split's metrics are computed from the outputs of all batches.
    if not isinstance(samples, Split) and whole.keys() - {"loss", "accuracy"}:
        return False
    return len(few) > size and all(
        math.isclose(whole[name], parts[name], rel_tol=TOLERANCE) for name in whole
    )
