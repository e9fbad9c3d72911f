"""Choose the number of samples in each forward pass of an evaluation.

Small batches pay Python's overhead too often, and large ones overflow the CPU cache. The size
follows from the model's activations and not from measured times, so that runs are reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...problems import DatasetSplit, Problem, Samples, Split, call_model
from ...problems.batch import leaves
from ...problems.evaluation import MAX_BATCH, SeparateBatches, evaluation_batch_size, mean_metrics
from ...util.devices import is_out_of_memory
from .determinism import seeded
from .policy import Policy
from .thread_checks import is_compiled
from .trial import OUTPUT_TOLERANCE, are_close

DEVICE_ACTIVATION_BYTES = 256 << 20
"""Replaces `Policy.activation_bytes` on an accelerator, where each batch waits for the device."""
MIN_BATCH = 64
"""Smaller batches would use each weight too rarely to repay loading it."""
SHARPENING = 16
"""The factor on the last layer's weights in a comparison of two sizes."""
TOLERANCE = 1e-5
"""The relative change of a metric that counts as rounding."""
DEVICE_TOLERANCE = 1e-3
"""The same on an accelerator, whose kernels depend on the size and may use TF32."""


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
    """Return the size that suits the model's activations. Leaves the module in eval mode."""
    module.eval()
    try:
        return _fitting_size(problem, module, samples, policy)
    except Exception as error:  # The evaluation itself reports what is wrong.
        if is_out_of_memory(error):
            raise
        return problem.batch_size


def _fitting_size(problem: Problem, module: nn.Module, samples: Samples, policy: Policy) -> int:
    usual = evaluation_batch_size(problem, module, samples)
    is_uniform = isinstance(samples, DatasetSplit) and samples.is_uniform(problem.batch_size)
    if not (is_uniform or isinstance(samples, Split)) or is_compiled(module):
        return usual
    count = min(problem.batch_size, len(samples))
    inputs, targets = next(samples.batches(count))
    with _LargestResult(sees_tuples=policy.adapts_evaluation) as largest:
        outputs = call_model(module, inputs)
    # A dataset's metrics are means over its batches. Others than these may agree by chance, as the
    # recall of a rare class does. A split's metrics are computed from the outputs of all batches.
    if is_uniform and problem.evaluate(outputs, targets).keys() - {"loss", "accuracy"}:
        return usual
    limit = policy.activation_bytes if next(module.parameters()).is_cpu else DEVICE_ACTIVATION_BYTES
    fitting = max(limit * count // largest.nbytes, min(MIN_BATCH, usual))
    size = min(fitting, MAX_BATCH if is_uniform else usual)
    return usual if min(size, len(samples)) == min(usual, len(samples)) else size


@torch.no_grad()
def ignores_batch_size(problem: Problem, module: nn.Module, samples: Samples, size: int) -> bool:
    """Return whether batches of `size` give the loss and accuracy of the training batch size.

    This changes the module's trainable parameters.
    """
    module.eval()
    # Initially, all samples have similar losses, and any way of averaging them gives the same.
    for weight in [p for p in module.parameters() if p.requires_grad and p.ndim > 1][-1:]:
        weight.mul_(SHARPENING)
    count = min(max(size, problem.batch_size), len(samples))
    if count > 1 and count % problem.batch_size == 1:  # See `without_single_sample`.
        count -= 1
    few, parameter = samples.sample(count), next(module.parameters())
    if isinstance(few, DatasetSplit):
        few = few.in_memory()
    with seeded(0, parameter.device):
        expected = mean_metrics(problem, module, few, problem.batch_size)
    with seeded(0, parameter.device):
        found = mean_metrics(problem, module, few, size)
    if not math.isfinite(expected["loss"]):
        return not math.isfinite(found["loss"])
    tolerance = TOLERANCE if parameter.is_cpu else DEVICE_TOLERANCE
    if parameter.is_floating_point():
        tolerance = max(tolerance, torch.finfo(parameter.dtype).eps)
    # Rounding may change the class of one sample.
    flipped = abs(found.get("accuracy", 0) - expected.get("accuracy", 0)) * len(few)
    return flipped < 1.5 and math.isclose(found["loss"], expected["loss"], rel_tol=tolerance)


@torch.no_grad()
def can_join_outputs(module: nn.Module, split: Split, batch_size: int) -> bool:
    """Return whether the outputs of several passes may be concatenated along the first dimension.

    That is wrong for time-major outputs, for example. Leaves the module in eval mode.
    """
    module.eval()

    def outputs(start: int, stop: int) -> list[Tensor] | None:
        inputs, _ = split.batch(torch.arange(start, stop) % len(split))
        try:
            with seeded(0, split.targets.device):
                parts = leaves(call_model(module, inputs))
        except Exception as error:  # The evaluation itself reports what is wrong.
            if is_out_of_memory(error):
                raise
            return None
        # Copy them, since a model may return the same buffer on every pass.
        return [part.clone() for part in parts if isinstance(part, Tensor) and part.ndim]

    first, second, both = outputs(0, 2), outputs(2, 5), outputs(0, 5)
    if first is None or second is None or both is None:  # It may accept only its own batch size.
        return all(len(part) == batch_size for part in outputs(0, batch_size) or ())
    return len(first) == len(second) == len(both) and all(map(_joins, first, second, both))


def _joins(first: Tensor, second: Tensor, both: Tensor) -> bool:
    """Return whether outputs for two and for three samples join like those of one pass."""
    if first.shape[1:] != second.shape[1:]:
        return False
    if (len(first), len(second)) == (2, 3):  # One row per sample, also if the values are random.
        return True
    expected = both if both.is_floating_point() else both.float()
    return are_close([expected], [torch.cat([first, second]).to(expected)], OUTPUT_TOLERANCE)


def with_safe_joining(module: nn.Module, samples: Samples, batch_size: int) -> Samples:
    """Return the samples, marked to be evaluated batch by batch unless `can_join_outputs`."""
    if isinstance(samples, Split) and not can_join_outputs(module, samples, batch_size):
        return SeparateBatches(samples.inputs, samples.targets)
    return samples
