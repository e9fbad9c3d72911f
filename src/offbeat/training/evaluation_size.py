"""Choose the number of samples in each forward pass of an evaluation.

Small batches pay Python's overhead too often, and large ones overflow the CPU cache. The size
follows from the model's activations and not from measured times, so that runs are reproducible.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..problems import DatasetSplit, Problem, Samples, Split, call_model
from ..problems.batch import leaves
from ..problems.evaluation import MAX_BATCH, evaluation_batch_size
from ..util.devices import is_out_of_memory
from .policy import Policy
from .thread_checks import is_compiled

DEVICE_ACTIVATION_BYTES = 256 << 20
"""Replaces `Policy.activation_bytes` on an accelerator, where each batch waits for the device."""
MIN_BATCH = 64
"""Smaller batches would use each weight too rarely to repay loading it."""


class _LargestResult(TorchFunctionMode):
    """Finds the size in bytes of the largest tensor that an operation returns."""

    def __init__(self, *, sees_tuples: bool) -> None:
        super().__init__()
        self.nbytes = 1
        self._sees_tuples = sees_tuples

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        for value in leaves(result) if self._sees_tuples else [result]:
            if isinstance(value, Tensor):
                self.nbytes = max(self.nbytes, value.numel() * value.itemsize)
        return result


@torch.no_grad()
def proposed_batch_size(
    problem: Problem, module: nn.Module, samples: Samples, policy: Policy
) -> int:
    """Return the size that suits the activations of a module in eval mode, without a check."""
    try:
        return _fitting_size(problem, module, samples, policy)
    except Exception as error:  # The evaluation itself reports what is wrong.
        if is_out_of_memory(error):
            raise
        return problem._pass_size


def _fitting_size(problem: Problem, module: nn.Module, samples: Samples, policy: Policy) -> int:
    usual = evaluation_batch_size(problem, module, samples)
    is_uniform = isinstance(samples, DatasetSplit) and samples.is_uniform(problem._pass_size)
    if not (is_uniform or isinstance(samples, Split)) or is_compiled(module):
        return usual
    count = min(problem._pass_size, len(samples))
    inputs, _ = next(samples.batches(count))
    with _LargestResult(sees_tuples=policy.adapts_evaluation) as largest:
        call_model(module, inputs)
    limit = policy.activation_bytes if next(module.parameters()).is_cpu else DEVICE_ACTIVATION_BYTES
    fitting = max(limit * count // largest.nbytes, min(MIN_BATCH, usual))
    size = min(fitting, MAX_BATCH if is_uniform else usual)
    return usual if min(size, len(samples)) == min(usual, len(samples)) else size
