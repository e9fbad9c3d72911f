"""Compute further metrics of a run's final model, on the split that the run was evaluated on."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from ..experiments.saved import experiment_for_model
from ..problems import CSV, Samples, Split, Supervised
from ..problems.evaluation import evaluate_model
from ..problems.tasks.tabular import in_target_units
from ..runs.run import Run
from ..training.determinism import seeded
from .runs import final_loss_state, final_model


def final_metrics(run: Run, metrics: Mapping[str, Any], device: str) -> dict[str, float]:
    """Return the values that the run would have recorded for these `Supervised.metrics`."""
    with final_loss_state(run, device):
        return _metrics(run, metrics, device)


def _metrics(run: Run, metrics: Mapping[str, Any], device: str) -> dict[str, float]:
    model, experiment = final_model(run, device), experiment_for_model(run)
    problem = experiment.problem
    split: Samples = getattr(problem.data(), experiment.evaluate_on).to(device)
    if isinstance(problem, CSV) and isinstance(split, Split) and not problem.classes:
        split = Split(split.inputs, in_target_units(problem, split.targets))
        model.register_forward_hook(partial(_outputs_in_units, problem))
    measured = Supervised(
        model_factory=problem.model,
        train=split,
        test=split,
        loss_function=problem.loss,  # Its `ignore_index` determines the weights of the batches.
        batch_size=problem._pass_size,
        metrics=dict(metrics.items()),
    )
    vars(measured)["evaluation_weight"] = problem.evaluation_weight
    with seeded(experiment.seed, torch.device(device)):
        values = evaluate_model(measured, model, split)
    return {k: v for k, v in values.items() if k in metrics or k not in ("loss", "accuracy")}


def _outputs_in_units(problem: CSV, model: Any, inputs: Any, outputs: Any) -> torch.Tensor:
    return in_target_units(problem, outputs)
