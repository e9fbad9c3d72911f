"""Nodes that hold all replicas, and the metrics of each replica.

*Replicas* are copies of the model that train together with different optimizer settings. Each node
holds all R of them in one vector, so methods run unchanged on a model that is R times as long.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ..core.method import Holder
from ..core.node import Node
from ..experiments.experiment import Experiment
from ..experiments.metrics import Metrics
from ..training.experiment_setup import ExperimentSetup
from .evaluation import ReplicaEvaluation
from .model import StackedModel
from .optimizers import optimizer_factory
from .stack import Stack


class ReplicaSetup(ExperimentSetup):
    """Shares the data of one experiment's setup, `single`, but stacks parameters and optimizers."""

    def __init__(
        self, single: ExperimentSetup, experiments: Sequence[Experiment], running: Sequence[int]
    ) -> None:
        vars(self).update(vars(single))  # Copy its attributes instead of loading the data again.
        count = len(experiments)
        stacks = [Stack(layout, count) for layout in (single.layout, *single.server_layouts)]
        self.single = single
        self.model = StackedModel(single)
        self._replica_evaluation = ReplicaEvaluation(single, self.model)
        self.stack = stacks[0]
        self.layout = self.stack.layout
        self.initial = self.stack.vector(single.initial)
        self.server_layouts = tuple(stack.layout for stack in stacks[1:])
        self.shards = tuple(
            replace(shard, span=slice(shard.span.start * count, shard.span.stop * count))
            for shard in single.shards
        )
        self._optimizer_factories = {
            layout: optimizer_factory(
                experiments, single.layout, stack, self.initial, running, self.parameter_attributes
            )
            for layout, stack in {stack.layout: stack for stack in stacks}.items()
        }

    def node(self, *arguments: Any, **keywords: Any) -> Node:
        node = super().node(*arguments, **keywords)
        optimizer: Any = self._optimizer_factories[node.layout](node.parameters)
        optimizer.scale(self.schedule.factor(0))
        node.take_optimizer(optimizer)
        return node

    def buffers(self, vector: Tensor) -> dict[str, Tensor]:
        return self._replica_evaluation.buffers(vector)

    def measure_replicas(
        self, replicas: list[int], nodes: Sequence[Holder], progress: dict[str, float]
    ) -> list[tuple[Metrics, Tensor]]:
        """Return each given replica's metrics and model (d,), like `ExperimentSetup.measure`."""
        self.user_code.may_run()
        models = self.stack.rows(self.experiment.method.model(nodes))[replicas]
        distances = self._consensus_distances(nodes)[replicas].tolist()
        progress = progress | {"epoch": progress["samples"] / self.epoch_size}
        columns = self._replica_evaluation.all_columns(models)
        return [
            (Metrics.from_dict(progress | {"consensus": distance} | model_columns), model)
            for distance, model_columns, model in zip(distances, columns, models, strict=True)
        ]

    def _consensus_distances(self, nodes: Sequence[Holder]) -> Tensor:
        """Return, for each replica, the RMS distance of the workers' models from their mean."""
        workers = self._worker_models(nodes)
        if not workers:
            return torch.full((self.stack.replicas,), torch.nan)
        stacked = torch.stack(workers)
        stacked -= stacked.mean(dim=0)
        return self.stack.rows(stacked.square_().mean(dim=0)).sum(dim=1).sqrt()
