"""Compute metrics that need not be means, such as F1, by calling them once on all outputs."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from torch import Tensor, nn

from offbeat.problems.batch import call_model
from offbeat.problems.joining import Part, copied, join
from offbeat.problems.means import (
    CHECKED_BATCHES,
    BatchMean,
    CountedBatches,
    as_number,
    batch_dependence,
    combine,
)
from offbeat.problems.problem import Problem
from offbeat.problems.samples import Samples
from offbeat.problems.widening import widening
from offbeat.util.torch_private import tree_leaves

Metric = Callable[[Any, Any], Any]
MAX_JOINED_BYTES = 256 << 20
"""The size of the outputs and targets that one evaluation collects."""
TOLERANCE = 1e-2
"""The relative change of an averaged metric that rounding may cause, by changing predictions."""


class MetricFunctions:
    """Collects the batches of one evaluation for functions of (outputs, targets).

    A function is averaged over the batches only if they cannot be joined, or it fails on them.
    """

    def __init__(
        self, problem: Problem, model: nn.Module, samples: Samples, functions: Mapping[str, Metric]
    ) -> None:
        self._problem = problem
        self._model = model
        self._samples = samples
        self.functions = dict(functions)
        self._parts: list[Part] = []
        self._counts: list[float] = []
        """The number of targets that count in each of the parts."""
        self._bytes_per_sample = 0.0
        self._means: list[BatchMean[dict[str, float]]] = []
        """The values of the batches that were too large to collect."""

    def update(self, outputs: Any, targets: Any, samples: int, mean: BatchMean[Any] | None) -> None:
        """Add a batch of `samples` samples, whose loss has the weights of `mean`."""
        value = outputs, targets
        nbytes = sum(leaf.nbytes for leaf in tree_leaves(value) if _is_dense(leaf))
        self._bytes_per_sample = max(self._bytes_per_sample, nbytes / samples)
        self._parts.append(Part(copied(value), samples, mean.weight if mean else 0))
        self._counts.append(mean.count if mean else 0)
        if self._is_too_large:
            self._means += self._batch_values(self.functions)
            self._parts.clear()
            self._counts.clear()

    @property
    def _is_too_large(self) -> bool:
        return self._bytes_per_sample * len(self._samples) > MAX_JOINED_BYTES

    def compute(self) -> dict[str, float]:
        """Return each function's value on all samples.

        Raises:
            ValueError: if a function has to be averaged, and is seen not to be a mean.
        """
        values = self._joined_values()
        averaged = {name: f for name, f in self.functions.items() if name not in values}
        if averaged:
            values |= combine(self._means + self._batch_values(averaged))
        for name, function in averaged.items():
            self._require_mean(name, function)
        return {name: values[name] for name in self.functions if name in values}

    def _joined_values(self) -> dict[str, float]:
        """Return the values of the functions that accept the outputs of all batches."""
        values: dict[str, float] = {}
        if self._is_too_large:
            return values
        try:
            outputs, targets = join(self._parts, self._reference())
        except RuntimeError, TypeError, ValueError:
            return values
        for name, function in self.functions.items():
            # It may need the size of a batch. Any other error recurs on the single batches.
            with suppress(Exception):
                values[name] = as_number(name, function(outputs, targets))
        return values

    def _reference(self) -> Part | None:
        """Return a batch of another size than the first, which shows where the samples lie."""
        size = 3 if self._parts[0].samples == 2 else 2
        try:
            inputs, targets = next(self._samples.batches(size))
            return Part((call_model(self._model, inputs), targets), size, 0)
        except Exception:  # The data or the model allows only one batch size.
            return None

    def _batch_values(self, functions: Mapping[str, Metric]) -> list[BatchMean[dict[str, float]]]:
        means: list[BatchMean[dict[str, float]]] = []
        for part, count in zip(self._parts, self._counts, strict=True):
            if count:
                values = {name: as_number(name, f(*part.value)) for name, f in functions.items()}
                means.append(BatchMean(values, count, count))
        return means

    def _require_mean(self, name: str, function: Metric) -> None:
        size = self._problem._pass_size
        checked = CountedBatches.read(self._samples.sample(CHECKED_BATCHES * size), size)
        depends = partial(batch_dependence, problem=self._problem, name=name, tolerance=TOLERANCE)
        loss = widening(self._problem.loss, self._model)

        def measure(outputs: Any, targets: Any) -> dict[str, Any]:
            # The loss shows which targets are ignored, and whether the outputs are random.
            return {"loss": loss(outputs, targets), name: function(outputs, targets)}

        reasons: list[str] = []
        for batch, count in zip(checked, checked.counts, strict=True):
            reason = depends(self._model, measure, CountedBatches([batch], [count]))
            if reason is not None:
                reasons.append(reason)
        # Rounding can change a prediction in one batch, but hardly in two.
        if len(reasons) > 1:
            cause = "exceed 256 MB" if self._is_too_large else "cannot be passed to it at once"
            raise ValueError(
                f"metric {name!r} must be averaged over batches, because all outputs {cause}, but "
                f"it depends on the batch size: {reasons[0]}; pass an object with "
                "update(outputs, targets) and compute() instead, such as a metric of torchmetrics"
            )


def _is_dense(value: object) -> bool:
    return isinstance(value, Tensor) and not value.is_sparse
