"""A loss module is in eval mode during evaluations, and only then."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.simulator import gradients
from offbeat.simulator.probe import probe
from offbeat.training import evaluation
from offbeat.training.gradient_backends import PoolEvaluator

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, :2].argmax(1))


def model():
    return nn.Linear(4, 2)


class Doubled(nn.Module):
    def __init__(self):
        super().__init__()
        self.teacher = nn.Dropout().eval()

    def forward(self, outputs, targets):
        return F.cross_entropy(self.teacher(outputs), targets) * (2 if self.training else 1)


def train(loss, train_loss=None, **options):
    problem = Supervised(
        model_factory=model, train=DATA, test=DATA, loss_function=loss, batch_size=4
    )
    budget = offbeat.Budget(samples=64, train_loss=train_loss)
    cluster = offbeat.Cluster(workers=4)
    return offbeat.simulate(AsyncSGD(), problem, cluster=cluster, budget=budget, **options)


def test_only_training_has_the_loss_in_training_mode():
    loss = Doubled()
    run = train(loss, evaluator="serial")
    expected = train(lambda *pair: 2 * F.cross_entropy(*pair), evaluator="serial")
    assert torch.equal(run.vector, expected.vector)
    assert run.metrics[-1].loss == pytest.approx(expected.metrics[-1].loss / 2)
    assert loss.training
    assert not loss.teacher.training
    assert "has changed" not in str(offbeat.analyze(run, measures="noise", samples=8).notes)
    # The probes that earlier releases saved have the loss of training mode.
    assert probe(run.experiment)["series"] == probe(expected.experiment)["series"]


def test_no_thread_computes_a_gradient_during_an_evaluation(monkeypatch):
    def enter(problem, device):
        busy.extend(not future.done() for pool in pools for future in pool._pending.values())
        return switch(problem, device)

    def make(*arguments, **options):
        pools.append(PoolEvaluator(*arguments, **options))
        return pools[-1]

    pools, busy, switch = [], [], evaluation.loss_in_eval_mode
    monkeypatch.setattr(evaluation, "loss_in_eval_mode", enter)
    monkeypatch.setattr(gradients, "PoolEvaluator", make)
    monkeypatch.setattr(gradients, "available_cores", lambda: 2)
    train(Doubled(), train_loss=1e-9, evaluator="pool")
    assert busy
    assert not any(busy)
