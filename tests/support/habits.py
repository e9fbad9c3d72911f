"""Small problems whose models, losses and datasets have habits that can break a speed-up."""

import random
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Subset, TensorDataset

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Objective, Split, Supervised

IMAGES = torch.randn(24, 2, 8, 8, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(24) % 3
BATCH = 4
STORED = {}


def dense():
    return nn.Sequential(nn.Flatten(), nn.Linear(128, 12), nn.Unflatten(1, (3, 2, 2)))


def convolutional():
    return nn.Sequential(nn.Conv2d(2, 3, 3), nn.ReLU(), nn.MaxPool2d(2))


def features_for_the_loss(net, x):
    STORED["features"] = x
    return x


def global_skip(net, x):
    STORED["skip"] = x
    return net.middle(x) + STORED["skip"]


def late_counter(net, x):
    net.calls += net.training
    return x * (1 + (net.calls > 5))


def carried(net, x):
    if net.training:
        x = x + net.last / 2
        net.last = x.detach()
    return x


HABITS = {
    "none": lambda net, x: x,
    "features for the loss": features_for_the_loss,
    "NumPy layer": lambda net, x: x @ net.fixed,
    "carried state": carried,
    "global skip": global_skip,
    "late counter": late_counter,
    "dropout": lambda net, x: F.dropout(x, 0.2, net.training),
    "NumPy noise": lambda net, x: x * (np.random.rand() + random.random()),
    "largest batch": lambda net, x: x + torch.zeros(2 * BATCH, 3)[: len(x)],
    "batch statistics": lambda net, x: x - x.mean(dim=0),
    "branch": lambda net, x: x if x.sum() > 0 else 2 * x,
    "checkpoint": lambda net, x: checkpoint(net.middle, x, use_reentrant=False),
}
WITH_STATE = (features_for_the_loss, carried, global_skip, late_counter)
LOSSES = [
    F.cross_entropy,
    nn.CrossEntropyLoss(weight=torch.tensor([0.5, 1.0, 2.0])),
    lambda outputs, targets: F.cross_entropy(outputs, targets).sqrt(),
    lambda outputs, targets: F.cross_entropy(outputs + torch.rand(3), targets),
]
PENALTIES = [
    None,
    lambda net: 0.1 * sum(p.square().sum() for p in net.parameters()),
    # `vmap` or replicas would miss a part of these gradients.
    lambda net: 1e-3 * (net.out.bias.square().sum() + net.remembered[0].sum()),
    lambda net: 1e-3 * sum((p.sum() for p in net.parameters() if p.requires_grad), net.out.bias[0]),
]
FUNCTIONS = [
    lambda x: (x - 1).square().sum(),
    lambda x: F.softplus(x @ x.T).mean(),
    lambda x: x.square().sum() if x.sum() > 0 else x.sum(),
    lambda x: (x * torch.rand(3)).square().sum(),
]
DATASETS = [
    Split(IMAGES, CLASSES),
    TensorDataset(IMAGES, CLASSES),
    Subset(TensorDataset(IMAGES, CLASSES), range(23, 3, -1)),
    list(zip(IMAGES, CLASSES, strict=True)),
]


class Net(nn.Module):
    def __init__(self, habit, body):
        super().__init__()
        self.habit, self.calls, self.last = HABITS.get(habit, habit), 0, torch.zeros(())
        self.body, self.middle, self.out = body(), nn.Linear(3, 3), nn.Linear(3, 3)
        self.register_buffer("fixed", torch.tensor(np.random.randn(3, 3) + random.random()).float())
        self.remembered = [self.middle.bias]
        nn.init.zeros_(self.out.weight)  # At first, this hides the other layers' gradients.

    def forward(self, x):
        return self.out(self.middle(self.habit(self, self.body(x).mean(dim=(2, 3)))))


def with_features(loss, outputs, targets):
    return loss(outputs, targets) + STORED["features"].square().mean()


def problem(habit="none", body=dense, loss=F.cross_entropy, data=DATASETS[1], penalty=None):
    return Supervised(
        model_factory=partial(Net, habit, body),
        train=data,
        validation=data,
        test=data,
        loss_function=partial(with_features, loss) if habit == "features for the loss" else loss,
        batch_size=BATCH,
        penalty=penalty,
    )


def objective(function=FUNCTIONS[0], noise=0.1):
    return Objective(function=function, start=IMAGES[0, 0, :2, :3], noise=noise)


def attempt(problem, **settings):
    size = {
        "cluster": offbeat.Cluster(workers=4),
        "budget": offbeat.Budget(samples=12 * problem.batch_size),
    }
    return offbeat.simulate(AsyncSGD(), problem, evaluate_every=48, **size | settings)


def simulate(problem, **settings):
    run = attempt(problem, **settings)
    assert run.error is None
    return run


def two_rates(experiment):
    return [replace(experiment, optimizer=partial(torch.optim.SGD, lr=lr)) for lr in (0.1, 0.01)]


def assert_agree(run, plain, message=None):
    torch.testing.assert_close(run.vector, plain.vector, rtol=0, atol=2e-6, msg=message)
    for name in "loss", "train_loss":
        assert run.metrics[-1][name] == pytest.approx(plain.metrics[-1][name], rel=1e-5), message
