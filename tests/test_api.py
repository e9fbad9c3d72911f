"""The Python API: argument errors and the default dtype."""

from __future__ import annotations

import functools
import re

import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Digits, Split, Supervised


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"method": AsyncSGD}, "the class AsyncSGD; pass an instance, such as method=AsyncSGD()"),
        ({"method": "AsyncSGD"}, "method is 'AsyncSGD'; pass a method, such as"),
        ({"problem": Digits}, "the class Digits; pass an instance, such as problem=Digits()"),
        ({"problem": nn.Linear(3, 3)}, "Supervised wraps your own model and data"),
        (
            {"problem": nn.Sequential(nn.Linear(3, 3))},
            "problem is an instance of Sequential; pass a problem",
        ),
        ({"cluster": 4}, "cluster is 4; pass a cluster, such as cluster=Cluster(workers=4)"),
        ({"budget": 400}, "budget is 400; pass a budget"),
        (
            {"optimizer": torch.optim.Adam([nn.Parameter(torch.zeros(1))])},
            "pass the class Adam and its settings, as in functools.partial(torch.optim.Adam, lr=",
        ),
    ],
)
def test_argument_of_the_wrong_type_raises_a_helpful_error(given, told: str):
    with pytest.raises(ValueError, match=re.escape(told)) as raised:
        offbeat.simulate(**{"method": AsyncSGD(), **given})
    assert "\n" not in str(raised.value)


def linear() -> nn.Module:
    """Return a model in torch's current default dtype."""
    return nn.Linear(2, 2)


def test_worker_processes_inherit_the_default_dtype():
    split = Split(torch.randn(400, 2).double(), torch.randn(400, 2).double())
    problem = Supervised(
        model_factory=linear,
        train=split,
        test=split,
        loss_function=nn.functional.mse_loss,
        batch_size=4,
    )
    train = functools.partial(offbeat.run, AsyncSGD(), problem, budget=offbeat.Budget(samples=40))
    torch.set_default_dtype(torch.float64)
    try:
        run = train()
    finally:
        torch.set_default_dtype(torch.float32)
    assert run.error is None
    assert run.vector.dtype == torch.float64
