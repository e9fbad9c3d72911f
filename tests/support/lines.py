"""A tiny regression on data in memory."""

import functools

import torch
from torch import nn

import offbeat
from offbeat.problems import Split, Supervised

SMALL = {
    "cluster": offbeat.Cluster(workers=1),
    "budget": offbeat.Budget(samples=16),
    "evaluate_every": 16,
    "evaluator": "serial",
}


def line(slope, kind=Split, rows=24):
    """Return data that prints the same for every slope if it has over 1,000 rows."""
    x = torch.linspace(0, 1, rows).view(-1, 1)
    y = x.clone()
    y[5:-5] *= slope
    return kind(x, y)


def regression(cls=Supervised, **changes):
    parts = {"model_factory": functools.partial(nn.Linear, 1, 1), "train": line(1), "test": line(1)}
    return cls(loss_function=nn.functional.mse_loss, batch_size=4, **parts | changes)
