"""Trials train as final runs do, even if a callback steers training."""

from types import SimpleNamespace

import pytest
import torch.nn.functional as F

import offbeat
from offbeat.methods import AllReduceSGD
from tests.support.habits import problem

SETTINGS = {
    "cluster": offbeat.Cluster(workers=2),
    "budget": offbeat.Budget(samples=64),
    "evaluate_every": 16,
    "progress": False,
}


class Loss:
    def __init__(self):
        self.gain = 1.0

    def __call__(self, outputs, targets):
        return F.cross_entropy(outputs, targets, label_smoothing=1 - self.gain)

    def set_gain(self, state):
        self.gain = 1.0 if state.metrics.samples in (0, 64) else 0.2


def by_method():
    loss = Loss()
    return loss, loss.set_gain


def by_helper():
    loss = Loss()
    return loss, lambda state: loss.set_gain(state)


def by_attribute():
    def anneal(state):
        config.smoothing = 0.0 if state.metrics.samples in (0, 64) else 0.8

    config = SimpleNamespace(smoothing=0.0)
    return lambda x, y: F.cross_entropy(x, y, label_smoothing=config.smoothing), anneal


def by_variable():
    def anneal(state):
        nonlocal smoothing
        smoothing = 0.0 if state.metrics.samples in (0, 64) else 0.8

    smoothing = 0.0
    return lambda x, y: F.cross_entropy(x, y, label_smoothing=smoothing), anneal


def trial_score(loss, *callbacks):
    comparison = offbeat.compare_methods(
        [AllReduceSGD()],
        problem(loss=loss),
        rates=[0.1, 0.3],
        tune="grid",
        target="loss",
        tuning_seeds=[7],
        seeds=[0],
        track=list(callbacks),
        **SETTINGS,
    )
    return comparison.entries[0].trials[0].value


@pytest.fixture(scope="module")
def scores():
    return trial_score(Loss()), trial_score(*by_method())


@pytest.mark.parametrize("make", [by_helper, by_attribute, by_variable])
def test_trials_run_a_callback_that_steers_training(make, scores):
    plain, steered = scores
    assert steered != pytest.approx(plain, rel=2e-5)
    assert trial_score(*make()) == pytest.approx(steered, rel=1e-6)


def test_trials_skip_a_callback_that_only_reads_the_loss():
    def log(state):
        best.weight = loss.gain
        seen.append(state.metrics.samples)

    loss, seen, best = Loss(), [], SimpleNamespace()
    trial_score(loss, log)
    assert seen == [0, 16, 32, 48, 64]
