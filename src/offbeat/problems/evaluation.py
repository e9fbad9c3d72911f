"""Evaluate a model on a split in bounded memory.

The model runs in batches. `Problem.evaluate` turns the outputs into means, which `means.combine`
weights so that the result does not depend on the batch size.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.problems.batch import call_model
from offbeat.problems.means import (
    CHECKED_BATCHES,
    BatchMean,
    CountedBatches,
    batch_dependence,
    batch_mean,
    combine,
    is_number,
)
from offbeat.problems.problem import Accumulator, Problem
from offbeat.problems.samples import Samples, Split

from ..util.torch_private import tree_leaves, tree_map

MAX_BATCH = 512
"""The most samples per forward pass. A small network's activations then fit in the CPU cache."""
MAX_OUTPUT_BYTES = 32 << 20
"""Outputs are reduced to metrics whenever they reach this size."""
MAX_CLASSES = 100
"""The most values of one accumulator. Each becomes a column of the results."""


class SeparateBatches(Split):
    """A split whose metrics are computed after each forward pass, as those of a dataset are."""

    def take(self, indices: Tensor) -> Split:
        return SeparateBatches(*self.batch(indices))


@torch.no_grad()
def evaluate_model(
    problem: Problem,
    model: nn.Module,
    samples: Samples,
    batch_size: int | None = None,
    *,
    notes: list[str] | None = None,
    checked_size: int | None = None,
) -> dict[str, float]:
    """Return all metrics of `problem` for `model` on `samples`. Call `model.eval()` first.

    If `notes` is given, a note is appended when the result depends on the batch size. That is
    tested on batches of `checked_size`, by default the batch size.
    """
    size = batch_size or evaluation_batch_size(problem, model, samples)
    accumulators = problem.accumulators()
    means = mean_metrics(problem, model, samples, size, accumulators.values(), notes, checked_size)
    others = _accumulated(accumulators, means)
    others |= problem.derived_metrics(means) | problem.model_metrics(model, samples)
    return means | {name: as_number(name, value) for name, value in others.items()}


def _accumulated(accumulators: Mapping[str, Accumulator], means: Collection[str]) -> dict[str, Any]:
    """Return the accumulators' results. One value per class gives NAME_0, NAME_1 and so on."""
    results: dict[str, Any] = {}
    for name, accumulator in accumulators.items():
        value: Any = accumulator.compute()
        if is_number(value) or getattr(value, "ndim", None) != 1:
            results[name] = value
            continue
        if not 0 < len(value) <= MAX_CLASSES:
            raise ValueError(
                f"metric {name!r} has {len(value):,} values, but the limit is 1 to {MAX_CLASSES}; "
                "return their mean, or select some classes"
            )
        for k, item in enumerate(value.tolist()):
            if (column := f"{name}_{k}") in accumulators or column in means:
                raise ValueError(f"metric {name!r} gives a second {column!r}; rename one of them")
            results[column] = item
    return results


@torch.no_grad()
def evaluation_batch_size(problem: Problem, model: nn.Module, samples: Samples) -> int:
    """Return the training batch size, or more for in-memory data with small outputs."""
    if not isinstance(samples, Split):
        return problem.batch_size
    inputs, targets = next(samples.batches(min(problem.batch_size, MAX_BATCH)))
    output_bytes = _concatenable_bytes(call_model(model, inputs))
    if output_bytes is None:
        return problem.batch_size
    samples_that_fit = MAX_OUTPUT_BYTES * len(targets) // max(output_bytes, 1)
    return min(MAX_BATCH, max(problem.batch_size, samples_that_fit))


def without_single_sample(size: int, problem: Problem, samples: Samples) -> int:
    """Lower a batch size, at most to the problem's, until no last batch has only one sample.

    A model that calls `squeeze()` would lose its batch dimension there.
    """
    while problem.batch_size < size < len(samples) and len(samples) % size == 1:
        size -= 1
    return size


def mean_metrics(
    problem: Problem,
    model: nn.Module,
    samples: Samples,
    batch_size: int,
    accumulators: Iterable[Accumulator] = (),
    notes: list[str] | None = None,
    checked_size: int | None = None,
) -> dict[str, float]:
    """Return the weighted means of `problem.evaluate`, and update the accumulators."""
    parts: list[BatchMean[dict[str, float]] | None] = []
    for outputs, targets, count in _output_chunks(model, samples, batch_size):
        for accumulator in accumulators:
            if isinstance(accumulator, nn.Module):
                accumulator.to(device_of(outputs))
            accumulator.update(outputs, targets)
        if count == len(samples):  # A single part gets weight 1, to avoid rounding its means.
            parts.append(BatchMean(problem.evaluate(outputs, targets), 1, 1))
        else:
            parts.append(batch_mean(problem.evaluate, outputs, targets, count))
    means = combine(parts)
    if "loss" not in means:
        raise ValueError(
            f'{type(problem).__name__}: evaluation produced no "loss"; evaluate() must return '
            "one, and at least one target must not be ignored"
        )
    if notes is not None and len(parts) > 1:
        notes += batch_notes(problem, model, samples, checked_size or batch_size)
    return means


def batch_notes(problem: Problem, model: nn.Module, samples: Samples, size: int) -> list[str]:
    """Return a note if the means of `problem.evaluate` depend on the batch size."""
    checked = CountedBatches.read(samples.sample(CHECKED_BATCHES * size), size)
    if not (reason := batch_dependence(model, problem.evaluate, checked)):
        return []
    return [
        f"evaluation depends on the batch size: {reason}; return a mean instead of a sum, "
        "override Problem.evaluation_weight, or use an accumulator"
    ]


def device_of(outputs: Any) -> torch.device | None:
    """Return the device of the first tensor in a model's outputs, if there is one."""
    return next((leaf.device for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)), None)


def as_number(name: str, value: Any) -> float:
    if not is_number(value):
        got = f"shape {tuple(value.shape)}" if hasattr(value, "shape") else type(value).__name__
        raise ValueError(f"metric {name!r} must be a single number, got {got}")
    return float(value.detach() if isinstance(value, Tensor) else value)


def _output_chunks(model: nn.Module, samples: Samples, size: int) -> Iterator[tuple[Any, Any, int]]:
    """Run the model on batches of `size`, and yield chunks as (outputs, targets, sample count).

    A chunk is one batch, or for an in-memory `Split`, as many as fit in `MAX_OUTPUT_BYTES`.
    """
    pending: list[Any] = []
    start = stop = pending_bytes = 0
    for inputs, targets in samples.batches(size):
        stop = min(stop + size, len(samples))
        outputs = call_model(model, inputs)
        if pending:  # `squeeze()` turns the output of a last single sample into a scalar.
            outputs = tree_map(torch.atleast_1d, outputs)
        nbytes = None if isinstance(samples, SeparateBatches) else _concatenable_bytes(outputs)
        if isinstance(samples, Split) and nbytes is not None:
            pending.append(outputs)
            pending_bytes += nbytes
            # Keep collecting while another batch of this size would fit.
            if pending_bytes + nbytes <= MAX_OUTPUT_BYTES and stop < len(samples):
                continue
            outputs = tree_map(lambda *parts: torch.cat(parts), *pending)
            targets = samples.targets[start:stop].clone()
            pending, pending_bytes = [], 0
        yield outputs, targets, stop - start
        start = stop


def _concatenable_bytes(outputs: Any) -> int | None:
    """Return the size of outputs that consist only of non-scalar tensors, else None."""
    parts = tree_leaves(outputs)
    if all(isinstance(part, Tensor) and part.ndim for part in parts):
        return sum(part.nbytes for part in parts)
    return None
