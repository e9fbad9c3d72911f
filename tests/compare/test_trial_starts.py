"""Trials that differ only in their learning rate evaluate their initial model once."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import Budget, Cluster, compare_methods
from offbeat.compare.tuning.tasks import TuningRun
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.simulator.simulation import Simulation
from offbeat.training.evaluation import Evaluation

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
TRAIN, TEST = (Split(part, part[:, :3].argmax(1)) for part in X.split(40))
LAZY = list(zip(TEST.inputs, TEST.targets, strict=True))


def proved():
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.BatchNorm1d(8), nn.Linear(8, 3))


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


@pytest.mark.parametrize(
    ("model", "validation", "starts"),
    [(proved, TEST, 4), (proved, LAZY, 8), (Counting, TEST, 8)],
    ids=["proved", "lazy data", "unproved"],
)
def test_trials_share_their_first_evaluation_and_equal_single_runs(
    monkeypatch, model, validation, starts
):
    trials, evaluated = [], []
    finish, columns = TuningRun.finish, Evaluation.columns

    def keep(self, outcome, folder):
        trials.append(outcome.run)
        return finish(self, outcome, folder)

    def count(self, vector):
        evaluated.append(torch.equal(vector, self._initial))
        return columns(self, vector)

    monkeypatch.setattr(TuningRun, "finish", keep)
    monkeypatch.setattr(Evaluation, "columns", count)
    data = {"train": TRAIN, "validation": validation, "test": TEST}
    comparison = compare_methods(
        [AsyncSGD()],
        Supervised(model_factory=model, loss_function=F.cross_entropy, batch_size=4, **data),
        cluster=Cluster(workers=2),
        budget=Budget(samples=40),
        rates=[0.03, 0.1],
        over={"problem.batch_size": [4, 5]},
        extend=0,
        seeds=[0],
        tuning_seeds=[8, 9],
        replicas=False,
    )
    assert len(trials) == 8
    assert sum(evaluated) == starts + 1  # The final run has its own.
    assert comparison.entries[0].runs[0].inputs["all_data"]
    for trial in trials:
        assert trial.inputs == {}
        assert repr(trial.metrics) == repr(Simulation(trial.experiment).run().metrics)
