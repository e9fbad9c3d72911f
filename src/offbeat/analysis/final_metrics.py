"""Compute further metrics of a run's final model, on the split that the run was evaluated on."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch

from ..experiments.runs import Run
from ..experiments.saved import experiment_for_model
from ..experiments.training.determinism import seeded
from ..experiments.training.evaluation_size import with_safe_joining
from ..problems import CSV, Samples, Split, Supervised
from ..problems.evaluation import SeparateBatches, batch_notes, evaluate_model
from ..problems.tasks.tabular import in_target_units
from .runs import final_model

_PARTS = " parts"
"""The name of the `_PartCount` among the metrics."""


class FinalMetrics(NamedTuple):
    """The values by name, the names of those that are means over batches, and any warnings."""

    values: dict[str, float]
    batch_means: list[str]
    notes: list[str]


class _PartCount:
    """An accumulator that counts the parts in which a split is evaluated."""

    count = 0

    def update(self, outputs: Any, targets: Any) -> None:
        self.count += 1

    def compute(self) -> int:
        return self.count


def final_metrics(run: Run, metrics: Mapping[str, Any], device: str) -> FinalMetrics:
    """Return the values that the run would have recorded for these `Supervised.metrics`."""
    model, experiment = final_model(run, device), experiment_for_model(run)
    problem = experiment.problem
    split: Samples = getattr(problem.data(), experiment.evaluate_on).to(device)
    if isinstance(problem, CSV) and isinstance(split, Split) and not problem.classes:
        split = Split(split.inputs, in_target_units(problem, split.targets))
        model.register_forward_hook(partial(_outputs_in_units, problem))
    split = with_safe_joining(model, split, problem.batch_size)
    measured = Supervised(
        model_factory=problem.model,
        train=split,
        test=split,
        loss_function=problem.loss,  # Its `ignore_index` determines the weights of the batches.
        batch_size=problem.batch_size,
        metrics={**dict(metrics.items()), _PARTS: _PartCount()},
    )
    vars(measured)["evaluation_weight"] = problem.evaluation_weight

    def evaluate(samples: Samples) -> FinalMetrics:
        # A run uses larger batches only after checking that they give the same results.
        with seeded(experiment.seed, torch.device(device)):
            values = evaluate_model(measured, model, samples, problem.batch_size)
        is_batched, accumulated = values.pop(_PARTS) > 1, measured.accumulators()
        means = [name for name in measured.metrics or () if is_batched and name not in accumulated]
        notes: list[str] = []
        if means:
            # The check uses smaller batches, on which a metric that has just worked may fail.
            with (
                seeded(experiment.seed, torch.device(device)),
                torch.no_grad(),
                suppress(Exception),
            ):
                notes = batch_notes(measured, model, samples, problem.batch_size)
        values = {k: v for k, v in values.items() if k in metrics or k not in ("loss", "accuracy")}
        return FinalMetrics(values, means, notes)

    if isinstance(split, Split):
        # A loss that reads what the last forward pass stored cannot take the outputs of several.
        with suppress(IndexError, RuntimeError, ValueError):
            return evaluate(split)
        split = SeparateBatches(split.inputs, split.targets)
    return evaluate(split)


def _outputs_in_units(problem: CSV, model: Any, inputs: Any, outputs: Any) -> torch.Tensor:
    return in_target_units(problem, outputs)
