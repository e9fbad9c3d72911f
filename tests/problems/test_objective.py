"""`Objective`: a function with noisy gradients and exact evaluations."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

import offbeat
from offbeat.methods import AllReduceSGD, RennalaSGD
from offbeat.problems import ByLabel, Objective

START = torch.zeros(2, 3, dtype=torch.float64)
SGD = partial(torch.optim.SGD, lr=0.25)


def bowl(x):
    return (x - 1).square().sum() + 7


def train(problem, workers, steps, **settings):
    cluster, budget = offbeat.Cluster(workers=workers), offbeat.Budget(samples=workers * steps)
    return offbeat.simulate(
        AllReduceSGD(), problem, cluster=cluster, budget=budget, optimizer=SGD, **settings
    )


def test_without_noise_it_is_gradient_descent():
    run = train(Objective(function=bowl, start=START, noise=0, optimum=np.ones(6)), 2, steps=3)
    torch.testing.assert_close(run.state_dict["x"], START + 7 / 8)
    assert run.metrics[-1]["suboptimality"] == 6 / 64
    assert not START.any()


def test_workers_draw_independent_noise_and_evaluations_have_none():
    problem = Objective(function=bowl, start=torch.ones(10_000), noise=2)
    run = train(problem, 4, steps=1, track=["gradient_norm"])
    assert run.vector.std().item() == pytest.approx(0.25 * 2 / 4**0.5, rel=0.03)
    assert run.metrics[-1].loss == bowl(run.vector).item()
    assert run.metrics[0]["gradient_norm"] == 0


def test_objectives_are_equal_if_they_hold_the_same_tensors():
    problem = Objective(function=bowl, start=START, optimum=START + 1)
    assert len({problem, replace(problem)}) == 1
    assert problem != replace(problem, start=START + 1)
    assert problem != replace(problem, noise=1)


@pytest.mark.parametrize(
    ("fields", "settings", "message"),
    [
        ({"noise": -1}, {}, "noise must be finite and not negative"),
        ({"start": torch.tensor([1, 2])}, {}, "start must have floating-point values"),
        ({"optimum": 7.0}, {}, "it must be the minimizing point"),
        ({"batch_size": 4}, {}, "divide noise"),
        ({"function": torch.square}, {}, "it must be a scalar"),
        ({"function": lambda x: x.sum().item()}, {}, "function has no gradient"),
        ({}, {"full_batch": True}, "set noise=0"),
        ({}, {"partition": ByLabel()}, "remove partition ByLabel"),
    ],
)
def test_invalid_input(fields, settings, message):
    with pytest.raises(ValueError, match=message):
        train(Objective(**{"function": bowl, "start": START} | fields), 2, 1, **settings)


@pytest.mark.slow
def test_real_run_with_stopped_gradients_completes_its_budget():
    run = offbeat.run(
        RennalaSGD(gradients=1, stop_outdated=True),
        Objective(function=bowl, start=START, noise=1e-3, optimum=START + 1),
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=100),
        optimizer=SGD,
    )
    assert len(run.trace.gradients) == 100
    assert 0 < run.metrics[-1]["suboptimality"] < 1e-4
