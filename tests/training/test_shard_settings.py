"""An optimizer factory must treat a parameter alike on its shard and in the whole model."""

import signal
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim

import offbeat
from offbeat.methods import SyncSGD
from offbeat.problems import Split, Supervised
from offbeat.simulator import simulation

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = Split(INPUTS, INPUTS.argmax(1))


def network():
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 4))


def train(optimizer, servers=2, call=offbeat.simulate, **settings):
    problem = Supervised(
        model_factory=network, train=DATA, test=DATA, loss_function=F.cross_entropy, batch_size=8
    )
    return call(
        SyncSGD(servers=servers),
        problem,
        cluster=offbeat.Cluster(workers=2),
        optimizer=optimizer,
        budget=offbeat.Budget(samples=64),
        **settings,
    )


def faster_head(parameters, lr=0.01):
    return optim.SGD([{"params": parameters[:-1]}, {"params": parameters[-1:], "lr": 10 * lr}], lr)


def other_betas_for_head(parameters):
    head = {"params": parameters[-1:], "betas": (0.5, 0.999)}
    return optim.Adam([{"params": parameters[:-1]}, head])


def adam_for_head(parameters):
    return [optim.SGD(parameters[:-1], lr=0.01), optim.Adam(parameters[-1:], lr=0.01)]


def only_head(parameters):
    return optim.SGD(parameters[-1:], lr=0.01)


class FasterHead(optim.SGD):
    def __init__(self, parameters, lr=0.01):
        *body, head = parameters
        super().__init__([{"params": body}, {"params": [head], "lr": 10 * lr}], lr)


def numbered(parameters, kind=optim.SGD):
    return kind([{"params": [p], "index": i} for i, p in enumerate(parameters)], lr=0.01)


class Own(optim.SGD):
    """The user's class may read any entry of a group."""


@pytest.mark.parametrize(
    ("factory", "difference"),
    [
        (FasterHead, "lr 0.01 in the whole model, but 0.1 "),
        (partial(numbered, kind=Own), "index 3.0 in the whole model, but 0.0 "),
        (faster_head, "lr 0.01 in the whole model, but 0.1 "),
        (partial(faster_head, lr=0.1), "lr 0.1 in the whole model, but 1.0 "),
        (other_betas_for_head, "betas 0.9, 0.999 in the whole model, but 0.5, 0.999 "),
        (adam_for_head, "optimizer SGD in the whole model, but Adam "),
        (only_head, "optimizer None in the whole model, but SGD "),
    ],
)
@pytest.mark.parametrize("delay", [0, 1])
def test_a_factory_that_picks_by_position_is_refused(factory, difference, delay):
    with pytest.raises(ValueError, match=f"{difference}.*named_parameters"):
        train(factory, delay=delay)
    assert train(factory, servers=1, delay=delay).error is None


def head_by_name(named_parameters):
    groups = [{"params": [p], "lr": 0.1 if "4." in name else 0.01} for name, p in named_parameters]
    return optim.SGD(groups)


def by_shape_and_value(parameters):
    groups = [
        {"params": [p], "weight_decay": 0.1 * (p.ndim > 1), "lr": 0.1 * p.detach().norm().item()}
        for p in parameters
    ]
    return optim.SGD(groups)


@pytest.mark.parametrize("factory", [head_by_name, by_shape_and_value, numbered, Own])
def test_other_factories_train_the_same_model_on_any_number_of_servers(factory):
    torch.testing.assert_close(train(factory).vector, train(factory, servers=1).vector)


def test_the_check_neither_trips_over_random_settings_nor_changes_them(monkeypatch):
    def random_rate(parameters):
        return optim.SGD(parameters, lr=torch.rand(()).item() / 10)

    checked = train(random_rate)
    monkeypatch.setattr(simulation, "require_same_on_shards", lambda setup: None)
    assert torch.equal(checked.vector, train(random_rate).vector)


def test_a_run_that_began_without_the_check_still_resumes(monkeypatch, tmp_path):
    def interrupt(row):
        if row.samples == 16:
            signal.raise_signal(signal.SIGINT)

    settings = {"directory": tmp_path, "checkpoint": 1000}
    with monkeypatch.context() as patch:
        patch.setattr(simulation, "require_same_on_shards", lambda setup: None)
        # Releases without the check saved no probe either.
        patch.setattr("offbeat.simulator.probe_record.probe", lambda *_, **__: None)
        expected = train(faster_head)
        with pytest.raises(KeyboardInterrupt):
            train(faster_head, progress=interrupt, **settings)
    assert torch.equal(train(faster_head, resume=True, **settings).vector, expected.vector)


@pytest.mark.slow
def test_a_real_run_is_refused_too():
    with pytest.raises(ValueError, match="named_parameters"):
        train(faster_head, call=offbeat.run)
