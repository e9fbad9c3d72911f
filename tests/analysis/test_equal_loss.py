"""Stopping at a training loss, so that minima can be compared."""

import math
from dataclasses import replace

import pytest

import offbeat
from offbeat.analysis.runs import sharpness
from offbeat.cluster import Cluster
from offbeat.methods import AllReduceSGD

BUDGET = offbeat.Budget(samples=160_000, train_loss=2.0)


@pytest.mark.parametrize("train", [offbeat.simulate, offbeat.run])
def test_a_run_stops_at_the_target_training_loss(train):
    run = train(AllReduceSGD(), cluster=Cluster(workers=2), budget=BUDGET, evaluate_every=160)
    assert run.stop == "train_loss"
    assert 0 < run.reached(2.0, "train_loss").samples <= run.metrics[-1].samples < 160_000


def test_train_loss_budget_requires_evaluating_the_training_loss():
    with pytest.raises(ValueError, match="evaluate_train is 0"):
        offbeat.simulate(AllReduceSGD(), budget=BUDGET, evaluate_train=0)


@pytest.mark.slow
def test_normalized_sharpness_ignores_a_rescaling_of_layers():
    run = offbeat.simulate(AllReduceSGD(), budget=BUDGET, evaluate_every=640)
    before = sharpness(run)
    for name, factor in ("0.weight", 8), ("0.bias", 8), ("2.weight", 1 / 8):
        run.parameters[name].mul_(factor)
    after = sharpness(run)
    assert after["normalized"] == pytest.approx(before["normalized"], rel=1e-3)
    assert after["top_eigenvalue"] > 10 * before["top_eigenvalue"]
    missed = sharpness(replace(run, stop="samples"))
    assert all(math.isnan(missed[name]) for name in before)
