"""On every fast path, common layers and losses get the gradients of `loss.backward()`.

A proof trusts PyTorch's rules for `vmap`, and these tests check them. Every gradient of a batch has
its own parameters and samples, so that a rule which mixes them up shows.
"""

from contextlib import closing
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.replicas.model import StackedModel
from offbeat.simulator.gradients import Gradients
from offbeat.tensors import conv_pool
from offbeat.tensors.parameters import as_flat_tensor
from offbeat.testing import small_experiment
from offbeat.training import vmap
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.gradient_backends import PendingGradient

GENERATOR = torch.Generator().manual_seed(0)
FEATURES = torch.randn(24, 6, generator=GENERATOR)
SEQUENCES = torch.randn(24, 4, 6, generator=GENERATOR)
IMAGES = torch.randn(24, 2, 8, 8, generator=GENERATOR)
TOKENS = torch.randint(5, (24, 4), generator=GENERATOR)
CLASSES = torch.arange(24) % 3
ONE_HOT = F.one_hot(CLASSES).float()
BATCHES = torch.arange(24).view(4, 6)


def around(*layers):
    return nn.Sequential(nn.Linear(6, 6), *layers, nn.Linear(6, 3))


def flattened(*layers, features):
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(features, 3))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(6, 2, batch_first=True)
        self.projection = nn.Linear(6, 6)

    def forward(self, x):
        keys = self.projection(x)
        x = F.scaled_dot_product_attention(x, keys, x, is_causal=True)
        return self.attention(x, x, x)[0]


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind(6, 3, batch_first=True)

    def forward(self, x):
        return self.layer(x)[0][:, -1]


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(5, 6)
        self.head = nn.Linear(6, 5)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        return self.head(self.embedding(tokens).mean(dim=1))


class Teacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x):
        with torch.no_grad():
            target = self.layer(x.flip(1))
        return self.layer(x) * target + self.layer(x).detach()


class Convolutional(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(2, 3, 3, padding=1)
        self.second = nn.Conv2d(3, 3, 3)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.first(x)), 2)
        return F.relu(F.max_pool2d(self.second(x), 2)).flatten(1)


def lenet():
    return flattened(nn.Conv2d(2, 3, 3), nn.ReLU(), nn.MaxPool2d(2), features=27)


def encoder():
    layer = nn.TransformerEncoderLayer(6, 2, 8, dropout=0.0, batch_first=True)
    return flattened(layer, features=24)


def embedding(**options):
    return flattened(nn.Embedding(5, 6, **options), features=24)


def normalized_images():
    layers = nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.GroupNorm(2, 4), nn.AdaptiveAvgPool2d(2)
    return flattened(*layers, features=16)


def case(factory, inputs=FEATURES, loss=F.cross_entropy, targets=CLASSES, penalty=None):
    data = Split(inputs, targets)
    fields = {"train": data, "validation": data, "test": data, "batch_size": 6}
    return Supervised(model_factory=factory, loss_function=loss, penalty=penalty, **fields)


WEIGHTED = nn.CrossEntropyLoss(torch.tensor([0.5, 1, 2]), ignore_index=1)
DENSE = {
    "activations": case(lambda: around(nn.ReLU(inplace=True), nn.GELU(), nn.SiLU(), nn.Tanh())),
    "PReLU": case(lambda: around(nn.PReLU(6), nn.Softplus())),
    "batch norm": case(lambda: around(nn.BatchNorm1d(6))),
    "layer norm": case(lambda: around(nn.LayerNorm(6), nn.RMSNorm(6))),
    "embedding": case(embedding, TOKENS),
    "padding": case(partial(embedding, padding_idx=0), TOKENS),
    "frequency": case(partial(embedding, scale_grad_by_freq=True), TOKENS),
    "tied": case(Tied, TOKENS),
    "attention": case(lambda: flattened(Attention(), features=24), SEQUENCES),
    "encoder": case(encoder, SEQUENCES),
    "no_grad": case(Teacher),
    "class weights": case(around, loss=WEIGHTED),
    "regression": case(around, loss=nn.HuberLoss(), targets=ONE_HOT),
    "binary": case(around, loss=nn.BCEWithLogitsLoss(), targets=ONE_HOT),
    "penalty": case(around, penalty=lambda model: model[0].weight.abs().sum()),
}
CONVOLUTIONAL = {
    "LeNet": case(lenet, IMAGES),
    "convolutions in forward": case(Convolutional, IMAGES),
    "normalized images": case(normalized_images, IMAGES),
    "1D convolution": case(lambda: flattened(nn.Conv1d(4, 2, 3, groups=2), features=8), SEQUENCES),
}
RECURRENT = {kind.__name__: case(partial(Recurrent, kind), SEQUENCES) for kind in (nn.LSTM, nn.GRU)}
PROBLEMS = DENSE | CONVOLUTIONAL | RECURRENT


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
