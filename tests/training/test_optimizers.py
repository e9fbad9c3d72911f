"""Optimizer factories with parameter names, several optimizers and delays."""

import copy
from functools import partial

import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD, Adagrad, AdamW

import offbeat
from offbeat.cli import main
from offbeat.methods import AsyncSGD
from offbeat.optim import LAMB, Delayed, without_decay
from offbeat.optim.combined import Combined
from offbeat.problems import Digits
from offbeat.schedule import Cosine
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.experiments import NEVER


def grouped(named_parameters, kind=AdamW):
    return kind(without_decay(named_parameters), lr=0.01, weight_decay=0.5)


def muon(named_parameters, lr=0.02):
    weights = [p for name, p in named_parameters if name.endswith("weight")]
    biases = [(name, p) for name, p in named_parameters if name.endswith("bias")]
    return Combined([torch.optim.Muon(weights, lr=lr), AdamW(biases, lr=lr / 4)])


def listed(named_parameters):
    return [SGD(named_parameters[:1], lr=0.1, momentum=0.9), Adagrad(named_parameters[1:])]


@pytest.mark.parametrize("servers", [1, 4])
@pytest.mark.parametrize(
    ("factory", "delay"),
    [
        (grouped, 0),
        (partial(grouped, kind=LAMB), 0),
        (muon, 0),
        (listed, 3),
    ],
)
def test_one_worker_matches_a_plain_loop_for_each_optimizer_factory(factory, delay, servers):
    problem = Digits()
    run = offbeat.simulate(
        AsyncSGD(servers=servers),
        problem,
        cluster=offbeat.Cluster(workers=1),
        budget=offbeat.Budget(samples=160),
        optimizer=factory,
        schedule=Cosine(),
        delay=delay,
        evaluate_every=NEVER,
    )
    torch.manual_seed(0)
    model, order = problem.model(), ExperimentSetup(run.experiment).batches[0]
    made = factory(list(model.named_parameters()))
    parts = made if isinstance(made, list) else getattr(made, "optimizers", [made])
    optimizers = [Delayed(part, delay) for part in parts]
    schedulers = [torch.optim.lr_scheduler.CosineAnnealingLR(part, 10) for part in optimizers]
    for step in range(10):
        inputs, targets = problem.data().train.batch(order.indices(step))
        model.zero_grad()
        problem.loss(model(inputs), targets).backward()
        for part in [*optimizers, *schedulers]:
            part.step()
    torch.testing.assert_close(run.vector, parameters_to_vector(model.parameters()))


@pytest.mark.slow
def test_several_delayed_optimizers_resume_on_sharded_servers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = (
        "--method SyncSGD --method.servers 2 --workers 1 --delay 2 --delay_std 1 "
        f"--optimizer {__name__}.muon --optimizer.lr 0.01"
    )
    for line in (
        f"simulate {settings} --budget.epochs 1 --out whole",
        f"run {settings} --budget.epochs 0.5 --checkpoint 100 --out parts",
        "run --resume parts --budget.epochs 1",
    ):
        assert main(line.split()) == 0
    assert torch.equal(offbeat.load_run("parts").vector, offbeat.load_run("whole").vector)


def test_combined_state_dict_restores_every_optimizer():
    def make(values):
        a, b = parameters = [value.detach().clone().requires_grad_() for value in values]
        a.grad, b.grad = torch.ones(2), torch.ones(3)
        return parameters, Combined([AdamW([a]), Delayed(SGD([b], momentum=0.9), 1)])

    original, optimizer = make([torch.ones(2), torch.ones(3)])
    for _ in range(3):
        optimizer.step()
    restored, other = make(original)
    other.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    optimizer.step()
    other.step()
    assert all(map(torch.equal, original, restored))
    assert other.state[restored[0]]["step"] == 4
    with pytest.raises(ValueError, match=r"shape \(2,\) is in more than one optimizer"):
        Combined([AdamW(original), SGD(original)])
