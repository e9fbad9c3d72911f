"""Check whether a model and its loss give the same results in larger batches than in training."""

import math
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.problems.batch import call_model
from offbeat.problems.datasets import DatasetSplit
from offbeat.problems.deferred import DeferredMeans
from offbeat.problems.joining import Part, are_close, copied, join
from offbeat.problems.means import CHECKED_BATCHES, BatchMean, batch_mean, combine
from offbeat.problems.problem import Problem
from offbeat.problems.samples import Samples
from offbeat.problems.widening import widening
from offbeat.util.devices import is_out_of_memory
from offbeat.util.random_state import keeping_random_state
from offbeat.util.torch_private import tree_leaves

TOLERANCE = 1e-5
"""The relative change of the outputs or the loss that counts as rounding."""
DEVICE_TOLERANCE = 1e-3
"""The same on an accelerator, whose kernels depend on the size and may use TF32."""


def checked_batch_size(problem: Problem, model: nn.Module, samples: Samples, size: int) -> int:
    """Return `size` if it saves work and `allows_larger_batches`, or else the problem's."""
    checked = CHECKED_BATCHES * problem._pass_size
    may_gain = size >= checked and len(samples) > 2 * checked  # The check takes two passes.
    if not (may_gain and allows_larger_batches(problem, model, samples)):
        return problem._pass_size
    return without_single_sample(size, problem, samples)


def without_single_sample(size: int, problem: Problem, samples: Samples) -> int:
    """Lower a batch size, at most to the problem's, until no last batch has only one sample.

    A model that calls `squeeze()` would lose its batch dimension there.
    """
    while problem._pass_size < size < len(samples) and len(samples) % size == 1:
        size -= 1
    return size


@torch.no_grad()
def allows_larger_batches(problem: Problem, model: nn.Module, samples: Samples) -> bool:
    """Return whether three batches give the same outputs and loss in one pass as in three."""
    count = min(CHECKED_BATCHES, len(samples) // problem._pass_size) * problem._pass_size
    if count <= problem._pass_size:
        return False
    try:
        with keeping_random_state():
            few = samples.sample(count)
            if isinstance(few, DatasetSplit):
                few = few.in_memory()
            return _agrees(problem, model, few)
    except Exception as error:  # The model may need its batch size. Other errors recur with it.
        if is_out_of_memory(error):  # Free memory must not decide how a result rounds.
            raise
        return False


def _agrees(problem: Problem, model: nn.Module, samples: Samples) -> bool:
    parts, expected_loss = _outputs_and_loss(problem, model, samples, problem._pass_size)
    (whole,), found_loss = _outputs_and_loss(problem, model, samples, len(samples))
    expected = _tensors(join(parts, whole))
    found = _tensors(whole.value)
    tolerance = max([TOLERANCE, *map(_tolerance, found)])
    if not math.isclose(found_loss, expected_loss, rel_tol=tolerance):
        return False
    return all(are_close(*pair, tolerance) for pair in zip(expected, found, strict=True))


def _outputs_and_loss(
    problem: Problem, model: nn.Module, samples: Samples, size: int
) -> tuple[list[Part], float]:
    kept: list[Any] = []
    means: list[BatchMean[Any] | None] = []
    deferred = DeferredMeans(problem, means)
    loss = widening(problem.loss, model)
    for inputs, targets in samples.batches(size):
        outputs = call_model(model, inputs)
        kept.append(copied(outputs))
        if not deferred.add(outputs, targets, size):
            means.append(batch_mean(loss, outputs, targets, size))
    deferred.finish()
    weights = [mean.weight if mean else 0 for mean in means]
    parts = [Part(outputs, size, weight) for outputs, weight in zip(kept, weights, strict=True)]
    return parts, combine(means)["loss"]


def _tensors(outputs: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)]


def _tolerance(tensor: Tensor) -> float:
    rounding = torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0
    return max(rounding, TOLERANCE if tensor.is_cpu else DEVICE_TOLERANCE)
