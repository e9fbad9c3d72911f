"""Batching does not change what the user's code sees or does, or need unbounded memory."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.problems import Objective, Supervised
from offbeat.replicas import group_experiments
from offbeat.simulator import backend_plan
from offbeat.testing import small_experiment
from offbeat.training import vmap

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
SETTINGS = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=96)}
simulate = partial(offbeat.simulate, AllReduceSGD(), **SETTINGS)


def classifier(*layers, **fields):
    data = TensorDataset(X, X[:, :3].argmax(1))
    return Supervised(
        model_factory=lambda: nn.Sequential(nn.Linear(4, 3), *layers),
        train=data,
        test=data,
        loss_function=nn.functional.cross_entropy,
        batch_size=2,
        **fields,
    )


def shares_replicas(problem):
    experiment = small_experiment(AllReduceSGD(), problem=problem, evaluator="auto")
    return group_experiments([experiment] * 2) == [[0, 1]]


@pytest.mark.parametrize("argument", ["progress", "track"])
def test_a_weight_that_a_callback_changes_reaches_a_traced_program(argument, monkeypatch):
    def anneal(value):
        nonlocal weight
        weight = 1.0 if getattr(value, "metrics", value).samples >= 48 else 0.0

    def trained(trace_cost):
        nonlocal weight
        weight = 0.0
        monkeypatch.setattr(vmap, "TRACE_COST", trace_cost)
        problem = classifier(penalty=lambda model: weight * model[0].weight.square().sum())
        return simulate(problem, evaluator="vmap", evaluate_every=48, **{argument: anneal})

    weight = 0.0
    traced, untraced = trained(1), trained(1000)
    assert "has changed" in traced.reasons["evaluator"]
    assert torch.equal(traced.vector, untraced.vector)
    assert traced.vector[:12].norm() < 0.6 * simulate(classifier()).vector[:12].norm()


def test_large_intermediates_rule_out_batching_but_large_constants_do_not(monkeypatch):
    monkeypatch.setattr(backend_plan, "MAX_CPU_BATCHED_BYTES", 1 << 20)
    monkeypatch.setattr("offbeat.replicas.grouping.MAX_WORKING_BYTES", 1 << 16)
    matrix, start = torch.eye(300), torch.ones(300)
    outer = Objective(function=lambda x: (x.outer(x) - matrix).square().mean(), start=start)
    product = Objective(function=lambda x: (matrix @ x).square().mean(), start=start)
    assert simulate(outer).resolved["evaluator"] != "vmap"
    assert simulate(product).resolved["evaluator"] == "vmap"
    assert (shares_replicas(outer), shares_replicas(product)) == (False, True)


@pytest.mark.parametrize("keep", [lambda x: x, lambda x: x.detach().clone(), lambda x: x.sum()])
@pytest.mark.parametrize("kind", ["objective", "penalty"])
def test_a_function_that_keeps_tensors_gets_plain_ones(kind, keep):
    kept = []

    def bowl(x):
        kept.append(keep(x))
        return x.square().sum()

    problem = Objective(function=bowl, start=torch.ones(2))
    if kind == "penalty":
        problem = classifier(penalty=lambda model: bowl(model[0].weight / 10))
    assert simulate(problem).resolved["evaluator"] == "serial"
    assert not shares_replicas(problem)
    assert len(torch.stack(kept).detach().numpy()) > 48


def test_a_constant_that_an_operation_returns_is_not_a_kept_tensor():
    problem = Objective(function=lambda x: (X.to(x.dtype) @ x).square().mean(), start=X[0])
    assert simulate(problem).resolved["evaluator"] == "vmap"


@pytest.mark.parametrize("rates", [[0.1], [0.1, 0.2]], ids=["vmap", "replicas"])
def test_the_number_of_a_models_warnings_does_not_grow_with_the_budget(rates):
    def count(samples):
        settings = SETTINGS | {"budget": offbeat.Budget(samples=samples), "evaluate_every": 1000}
        with warnings.catch_warnings(record=True, action="default") as shown:
            problem = classifier(nn.LogSoftmax())
            offbeat.run_sweep(AllReduceSGD(), problem, {"optimizer.lr": rates}, **settings)
        return sum("Implicit dimension" in str(each.message) for each in shown)

    assert count(16) >= count(160) > 0
