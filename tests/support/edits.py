"""A model, and the ways in which a callback can edit it."""

from functools import partial
from types import SimpleNamespace

import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised

X = torch.randn(64, 2, 8, 8, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, 0, 0, :3].argmax(1))
MODEL_CACHE = []
"""The checksums of saved work skip a variable of this name."""


class Editable(nn.Module):
    def __init__(self, *, convolves=False):
        super().__init__()
        self.first = nn.Conv2d(2, 2, 3, padding=1) if convolves else nn.Identity()
        self.norm = nn.BatchNorm2d(2)
        self.frozen = nn.Linear(128, 128).requires_grad_(False)
        self.frozen_norm = nn.BatchNorm1d(128).requires_grad_(False).eval()
        self.activation = nn.ReLU()
        self.out = nn.Linear(128, 3)
        self.register_buffer("scale", torch.ones(()))
        self.register_buffer("large", torch.ones(20_000))
        self.number = 1.0
        self.numbers = [1.0]
        self.config = SimpleNamespace(gain=1.0)
        self.head = self.linear_head

    def train(self, mode=True):
        super().train(mode)
        self.frozen_norm.eval()
        return self

    def linear_head(self, x):
        return self.out(x)

    def doubled_head(self, x):
        return 2 * self.out(x)

    def forward(self, x):
        x = self.frozen_norm(self.frozen(self.norm(self.first(x)).flatten(1)))
        gain = self.number * self.numbers[-1] * self.config.gain * self.scale * self.large[0]
        return gain * self.head(self.activation(x))


EDITS = {
    "number": lambda model: setattr(model, "number", 2.0),
    "list": lambda model: model.numbers.append(2.0),
    "config": lambda model: setattr(model.config, "gain", 2.0),
    "method": lambda model: setattr(model, "head", model.doubled_head),
    "buffer": lambda model: model.scale.data.fill_(2.0),
    "large buffer": lambda model: model.large.fill_(2.0),
    "new buffer": lambda model: setattr(model, "scale", 2 * model.scale),
    "layer": lambda model: setattr(model, "activation", nn.Tanh()),
    "hook": lambda model: model.out.register_forward_hook(lambda _, __, output: 2 * output),
    "frozen weight": lambda model: model.frozen.weight.mul_(2.0),
    "frozen statistics": lambda model: model.frozen_norm.running_var.fill_(0.25),
}


def seeded_model(**options):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return Editable(**options)


def train(factory, models, edit, at=64, **settings):
    def progress(row):
        for model in models if row.samples == at else ():
            edit(model)

    problem = Supervised(
        model_factory=factory, train=DATA, test=DATA, loss_function=F.cross_entropy, batch_size=4
    )
    return offbeat.simulate(
        AsyncSGD(),
        problem,
        cluster=offbeat.Cluster(workers=4),
        budget=offbeat.Budget(samples=128),
        optimizer=partial(torch.optim.SGD, lr=0.05),
        evaluate_every=32,
        progress=progress,
        **settings,
    )


def with_new_models(edit, *, convolves=False, **settings):
    """Return a serial run whose callback edits every model that the factory has built."""

    def factory():
        MODEL_CACHE.append(seeded_model(convolves=convolves))
        return MODEL_CACHE[-1]

    MODEL_CACHE.clear()
    return train(factory, MODEL_CACHE, edit, evaluator="serial", **settings)


def with_one_model(edit, *, convolves=False, **settings):
    model = seeded_model(convolves=convolves)
    return train(lambda: model, [model], edit, **settings)
