"""Compute further metrics of a run's final model, on the split that the run was evaluated on."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch

from ..experiments.runs import Run
from ..experiments.saved import experiment_for_model
from ..experiments.training.determinism import seeded
from ..problems import Samples, Split, Supervised
from ..problems.evaluation import SeparateBatches, evaluate_model
from .runs import final_model


def final_metrics(run: Run, metrics: Mapping[str, Any], device: str) -> dict[str, float]:
    """Return the values that the run would have recorded for these `Supervised.metrics`."""
    model, experiment = final_model(run, device), experiment_for_model(run)
    problem = experiment.problem
    split: Samples = getattr(problem.data(), experiment.evaluate_on).to(device)
    measured = Supervised(
        model_factory=problem.model,
        train=split,
        test=split,
        loss_function=problem.loss,  # Its `ignore_index` determines the weights of the batches.
        batch_size=problem.batch_size,
        metrics=metrics,
    )
    vars(measured)["evaluation_weight"] = problem.evaluation_weight

    def evaluate(samples: Samples) -> dict[str, float]:
        # A run uses larger batches only after checking that they give the same results.
        with seeded(experiment.seed, torch.device(device)):
            values = evaluate_model(measured, model, samples, problem.batch_size)
        return {k: v for k, v in values.items() if k in metrics or k not in ("loss", "accuracy")}

    if isinstance(split, Split):
        # A loss that reads what the last forward pass stored cannot take the outputs of several.
        with suppress(IndexError, RuntimeError, ValueError):
            return evaluate(split)
        split = SeparateBatches(split.inputs, split.targets)
    return evaluate(split)
