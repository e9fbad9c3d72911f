"""`simulate`, `run` and `LiveSimulation` take an `Experiment` in place of a method or a problem."""

from dataclasses import replace
from functools import partial

import pytest
import torch

import offbeat
from offbeat import api
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.simulator import live

BASE = offbeat.Experiment(
    method=AllReduceSGD(),
    problem=LeastSquares(),
    cluster=offbeat.Cluster(workers=3),
    optimizer=partial(torch.optim.Adam, lr=0.01),
    budget=offbeat.Budget(samples=320),
    seed=3,
    delay=1,
    plain=True,
    evaluate_on="validation",
    track=("lr",),
    inject=True,
)


def finish_live(*arguments, **settings):
    simulation = offbeat.LiveSimulation(*arguments, **settings)
    assert list(simulation)
    return simulation.result()


@pytest.fixture(params=[offbeat.simulate, finish_live, offbeat.run], ids=lambda call: call.__name__)
def call(request, monkeypatch):
    """Each entry point. `run` simulates the experiment that it built."""
    monkeypatch.setattr(api, "run_experiment", api.simulate_experiment)
    return request.param


@pytest.mark.parametrize(
    "settings",
    [{}, {"seed": 0}, {"delay": 0, "plain": False, "track": ()}, {"seed": None, "cluster": None}],
    ids=str,
)
def test_only_the_settings_that_are_passed_replace_its_own(call, settings):
    expected = replace(BASE, **{key: value for key, value in settings.items() if value is not None})
    run = call(BASE, **settings)
    assert run.experiment == expected
    assert torch.equal(run.vector, api.simulate_experiment(expected).vector)


def test_its_method_or_its_problem_can_be_replaced(call):
    problem = LeastSquares(dimension=3)
    assert call(AsyncSGD(), BASE).experiment == replace(BASE, method=AsyncSGD())
    assert call(method=BASE, problem=problem).experiment == replace(BASE, problem=problem)
    with pytest.raises(ValueError, match="got two experiments"):
        call(BASE, BASE)


def test_its_learning_rate_is_never_lowered(call, monkeypatch):
    for module in (api, live):
        monkeypatch.setattr(module, "with_stable_learning_rate", pytest.fail)
    assert call(BASE).error is None


def test_the_experiment_of_a_saved_run_repeats_it(tmp_path):
    first = offbeat.simulate(BASE, directory=tmp_path)
    assert torch.equal(offbeat.simulate(offbeat.load_run(tmp_path).experiment).vector, first.vector)
