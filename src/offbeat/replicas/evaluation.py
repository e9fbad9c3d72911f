"""Evaluate all replicas of a classifier in the same forward passes.

A *replica* is one of R copies of the model that train together with different optimizer settings.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from ..problems import Problem, Samples, Supervised
from ..problems.batch import IGNORE_INDEX
from ..problems.classification import Classification
from ..training.evaluation import Evaluation
from ..training.experiment_setup import ExperimentSetup
from .layers import forward
from .model import BATCH_BYTES, StackedModel

_METRIC_METHODS = (
    "evaluate",
    "evaluation_weight",
    "accumulators",
    "derived_metrics",
    "model_metrics",
)
"""The methods that a problem must not override if its metrics are to be batched."""


class ReplicaEvaluation(Evaluation):
    """Batches cross-entropy and accuracy. Other problems are evaluated one replica at a time."""

    def __init__(self, setup: ExperimentSetup, model: StackedModel) -> None:
        super().__init__(
            setup.experiment,
            setup.policy,
            setup.models,
            setup.states,
            setup.data,
            setup.initial,
            setup.notes,
        )
        self._layout = setup.layout
        self._fuse = model.fuse
        is_standard = model.is_cross_entropy and _has_standard_metrics(setup.problem)
        is_standard = is_standard and self._optimum is None and self._penalty is None
        self._layers = model.layers if is_standard else None
        """The layers to run as a batch, or None to evaluate one replica at a time."""
        self._sample_bytes = -(-model.working_bytes // setup.batch_size)  # Rounds up.

    def all_columns(self, models: Tensor) -> list[dict[str, float]]:
        """Return the metrics of each row of `models` (R, d), as `Evaluation.columns` would."""
        if len(models) > 1 and torch.equal(models[1:], models[:-1]):  # All equal, as initially.
            return self.all_columns(models[:1]) * len(models)
        split, sample = self._split, self._train_sample  # The held-out set, and some training data.
        if not (self._layers and _has_classes(split) and (sample is None or _has_classes(sample))):
            return [self.columns(model) for model in models]
        columns = {
            "parameter_norm": models.norm(dim=1).tolist(),
            "distance_from_start": (models - self._initial).norm(dim=1).tolist(),
        }
        parts = zip(
            models.split_with_sizes(self._layout.sizes, 1), self._layout.shapes, strict=True
        )
        # `forward` takes parameters (minibatches, R, ...), and there is one minibatch at a time.
        parameters = [part.contiguous().view(1, -1, *shape) for part, shape in parts]
        columns["loss"], columns["accuracy"] = self._means(parameters, split)
        if sample is not None:
            columns["train_loss"], columns["train_accuracy"] = self._means(parameters, sample)
        return [{name: values[i] for name, values in columns.items()} for i in range(len(models))]

    def _means(self, parameters: list[Tensor], split: Samples) -> tuple[list[float], list[float]]:
        """Return each replica's loss and accuracy."""
        assert self._layers is not None
        replicas = parameters[0].shape[1]
        batch_size = max(self._problem._pass_size, BATCH_BYTES // (self._sample_bytes * replicas))
        totals, count = torch.zeros(2, replicas, dtype=torch.float64), 0
        for inputs, targets in split.batches(batch_size):
            logits = forward(self._layers, parameters, inputs[None], fuse=self._fuse)[0].mT
            losses = F.cross_entropy(logits, targets.expand(replicas, -1), reduction="none")
            totals[0] += losses.sum(dim=1).cpu()
            totals[1] += (logits.max(dim=1).indices == targets).sum(dim=1).cpu()
            count += int((targets != IGNORE_INDEX).sum())
        losses, accuracies = (totals / count).tolist()
        return losses, accuracies


def _has_standard_metrics(problem: Problem) -> bool:
    if isinstance(problem, Supervised) and problem.metrics:
        return False
    base = Supervised if isinstance(problem, Supervised) else Classification
    return all(getattr(type(problem), name) is getattr(base, name) for name in _METRIC_METHODS)


def _has_classes(samples: Samples) -> bool:
    return samples.is_one_tensor and next(samples.batches(1))[1].dtype == torch.int64
