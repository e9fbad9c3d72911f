"""On every fast path, common layers and losses get the gradients of `loss.backward()`.

A proof trusts PyTorch's rules for `vmap`, and these tests check them. Every gradient of a batch has
its own parameters and samples, so that a rule which mixes them up shows.
"""

from contextlib import closing

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.replicas.model import StackedModel
from offbeat.simulator.gradients import Gradients
from offbeat.tensors import conv_pool
from offbeat.tensors.parameters import as_flat_tensor
from offbeat.testing import small_experiment
from offbeat.training import vmap
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.gradient_backends import PendingGradient
from tests.support.layers import CONVOLUTIONAL, DENSE, PROBLEMS

BATCHES = torch.arange(24).view(4, 6)


def set_up(name, evaluator="auto"):
    settings = {"problem": PROBLEMS[name], "cluster": offbeat.Cluster(workers=4)}
    setup = ExperimentSetup(small_experiment(AsyncSGD(), evaluator=evaluator, **settings))
    assert setup.proof_failure is None
    return setup


def snapshots(setup):
    noise = torch.randn(4, setup.layout.size, generator=torch.Generator().manual_seed(0))
    return setup.initial + noise / 10


def assert_plain(problem, snapshot, indices, found):
    model = problem.model()
    vector_to_parameters(snapshot.clone(), model.parameters())
    inputs, targets = problem.train.batch(indices)
    loss = problem.loss_function(model(inputs), targets)
    (loss + problem.penalty(model) if problem.penalty else loss).backward()
    expected = parameters_to_vector(parameter.grad for parameter in model.parameters())
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def assert_backend_is_plain(setup):
    pairs = zip(snapshots(setup), BATCHES, strict=True)
    jobs = [PendingGradient(snapshot, indices, 0) for snapshot, indices in pairs]
    with closing(Gradients(setup)._evaluator) as backend:
        for job in jobs:
            backend.ask(job)
        for job in jobs:
            backend.answer(job)
    for job in jobs:
        assert_plain(setup.problem, job.snapshot, job.indices, as_flat_tensor(job.vector))
    return backend


@pytest.mark.parametrize("name", DENSE | CONVOLUTIONAL)
def test_vmap(name):
    assert_backend_is_plain(set_up(name, "vmap"))


@pytest.mark.slow
@pytest.mark.parametrize("name", DENSE)
def test_traced_vmap(name, monkeypatch):
    monkeypatch.setattr(vmap, "TRACE_COST", 0)
    monkeypatch.setattr(vmap, "RECURRING", 0)
    assert assert_backend_is_plain(set_up(name, "vmap"))._shared.traced


@pytest.mark.parametrize("name", PROBLEMS)
def test_threads(name, monkeypatch):
    monkeypatch.setattr("offbeat.simulator.gradients.available_cores", lambda: 2)
    assert assert_backend_is_plain(set_up(name, "pool"))._serial is None


@pytest.mark.skipif(not conv_pool.LANES, reason="offbeat.tensors._conv_pool")
@pytest.mark.parametrize("name", ["LeNet", "convolutions in forward"])
def test_fusion(name):
    setup = set_up(name, "serial")
    assert setup.fused_conv
    assert_backend_is_plain(setup)


@pytest.mark.parametrize("name", [*DENSE, "LeNet"])
def test_replicas(name):
    setup = set_up(name)
    layout = setup.layout
    stacked = snapshots(setup).view(2, 2, -1).requires_grad_()  # Two minibatches of two replicas.
    parts = zip(stacked.split(layout.sizes, dim=2), layout.shapes, strict=True)
    parameters = [part.reshape(2, 2, *shape) for part, shape in parts]
    StackedModel(setup).losses(parameters, *setup.data.train.batch(BATCHES[:2])).sum().backward()
    for rows, gradients, indices in zip(stacked.detach(), stacked.grad, BATCHES, strict=False):
        for snapshot, found in zip(rows, gradients, strict=True):
            assert_plain(setup.problem, snapshot, indices, found)
