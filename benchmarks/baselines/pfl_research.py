"""Federated averaging in Apple's pfl-research."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.nn.functional as F
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn

if TYPE_CHECKING:
    from benchmarks.speed.federated import Case

EVALUATION = NNEvalHyperParams(local_batch_size=256)


class Model(nn.Module):
    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        if not self.training:
            self.train()
        return F.cross_entropy(self.network(inputs), targets.long())

    @torch.no_grad()
    def metrics(self, inputs: Tensor, targets: Tensor) -> dict[str, Weighted]:
        logits, targets = self.eval().network(inputs), targets.long()
        loss = F.cross_entropy(logits, targets, reduction="sum").item()
        correct = (logits.argmax(1) == targets).sum().item()
        return {"loss": Weighted(loss, len(inputs)), "accuracy": Weighted(correct, len(inputs))}


class Evaluate(TrainingProcessCallback):
    def __init__(self, test: Dataset, every: int, report: Callable[[float], None]) -> None:
        self.test, self.every, self.report = test, every, report

    def on_train_begin(self, *, model: Any) -> Metrics:
        metrics = model.evaluate(self.test, eval_params=EVALUATION)
        self.report({str(name).lower(): v.overall_value for name, v in metrics}["accuracy"])
        return Metrics()

    def after_central_iteration(
        self, aggregate_metrics: Metrics, model: Any, *, central_iteration: int
    ) -> tuple[bool, Metrics]:
        if (central_iteration + 1) % self.every == 0:
            self.on_train_begin(model=model)
        return False, Metrics()


def train(
    case: Case,
    data: Sequence[Tensor],
    test: Sequence[Tensor],
    seed: int,
    report: Callable[[float], None],
) -> None:
    torch.manual_seed(seed)
    np.random.seed(seed)
    module = Model(case.model())
    shards = dict(enumerate(zip(*(t.split(case.shard_size) for t in data), strict=True)))
    users = FederatedDataset.from_slices(shards, get_user_sampler("random", list(shards)))
    FederatedAveraging().run(
        # pfl evaluates each client's own data only in round 0, which is not timed.
        NNAlgorithmParams(case.rounds, 10**9, train_cohort_size=case.cohort, val_cohort_size=None),
        SimulatedBackend(training_data=users, val_data=None),
        PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)),
        NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=case.lr, local_batch_size=case.batch_size
        ),
        EVALUATION,
        callbacks=[Evaluate(Dataset(test), case.evaluate_every, report)],
        send_metrics_to_platform=False,
    )
