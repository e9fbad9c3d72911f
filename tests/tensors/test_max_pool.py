"""Pooling without indices gives PyTorch's bits, and only evaluations use it."""

import math
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised, call_model
from offbeat.tensors import conv_pool, max_pool
from offbeat.tensors.fused_model import defer
from offbeat.tensors.max_pool import SUITED_MODELS, PoolWithoutIndices, pool_without_indices


@pytest.fixture
def pooled(monkeypatch):
    """The shapes of the inputs that were pooled without indices. Any size is large enough."""
    shapes, original = [], max_pool._maxima

    def maxima(x):
        if (result := original(x)) is not None:
            shapes.append(x.shape)
        return result

    monkeypatch.setattr(max_pool, "_maxima", maxima)
    monkeypatch.setattr(max_pool, "MIN_ELEMENTS", 1)
    return shapes


def images(*shape, values=None):
    generator = torch.Generator().manual_seed(0)
    if values is None:
        return torch.randn(shape, generator=generator)
    return torch.tensor(values)[torch.randint(len(values), shape, generator=generator)]


def assert_identical(found, expected):
    assert (found.shape, found.stride()) == (expected.shape, expected.stride())
    assert torch.equal(found.flatten().view(torch.uint8), expected.flatten().view(torch.uint8))


INPUTS = {
    "even": (images(2, 3, 8, 40), True),
    "odd": (images(2, 3, 7, 41), True),
    "one window": (images(1, 1, 3, 2), True),
    "ties": (images(2, 3, 8, 40, values=[0.0, 1e-45, -1.0, -math.inf]), True),
    "signed zeros": (images(2, 3, 8, 40, values=[0.0, -0.0, -1.0]), False),
    "NaN": (images(2, 3, 8, 40, values=[1.0, math.nan, -math.nan, math.inf]), False),
    "channels last": (images(2, 8, 8, 3).permute(0, 3, 1, 2), False),
    "one channel last": (images(2, 8, 8, 1).permute(0, 3, 1, 2), False),
    "strided": (images(2, 3, 8, 8).mT, False),
    "no batch": (images(3, 8, 8), False),
    "float64": (images(2, 3, 8, 8).double(), False),
    "bfloat16": (images(2, 3, 8, 8).bfloat16(), False),
    "needs a gradient": (images(2, 3, 8, 8).requires_grad_(), False),
}


@pytest.mark.parametrize("name", INPUTS)
def test_results_are_bitwise_identical(name, pooled):
    x, is_replaced = INPUTS[name]
    with PoolWithoutIndices():
        found = F.max_pool2d(x, 2)
    assert_identical(found, F.max_pool2d(x, 2))
    assert bool(pooled) == is_replaced


@pytest.mark.parametrize(
    ("pool", "is_replaced"),
    [
        (nn.MaxPool2d((2, 2)), True),
        (lambda x: torch.max_pool2d(x, [2, 2]), True),
        (lambda x: torch.max_pool2d(input=x, kernel_size=2), False),
        (nn.MaxPool2d(np.int64(2)), True),
        (nn.MaxPool2d(np.int64(3)), False),
        (nn.MaxPool2d(2, padding=np.int64(1)), False),
        (nn.MaxPool2d(3, 2), False),
        (nn.MaxPool2d(2, 1), False),
        (nn.MaxPool2d(2, padding=1), False),
        (nn.MaxPool2d(2, dilation=2), False),
        (nn.MaxPool2d(2, ceil_mode=True), False),
        (lambda x: F.max_pool2d(x, 2, return_indices=True)[1], False),
    ],
)
def test_only_2x2_windows_are_replaced(pool, is_replaced, pooled):
    x = images(2, 3, 7, 7)
    with PoolWithoutIndices():
        found = pool(x)
    assert_identical(found, pool(x))
    assert bool(pooled) == is_replaced


def block(channels, *middle):
    return nn.Sequential(nn.Conv2d(channels, 4, 3, padding=1), *middle, nn.ReLU(), nn.MaxPool2d(2))


def network():
    return nn.Sequential(block(1, nn.BatchNorm2d(4)), nn.Flatten(), nn.Linear(64, 2))


def test_a_model_with_attention_is_left_alone():
    model = nn.ModuleList([network(), nn.TransformerEncoderLayer(4, 2, 4)])
    pool_without_indices(model)
    assert model not in SUITED_MODELS


@pytest.mark.parametrize("is_deferred", [False, True])
def test_fused_convolutions_stay_fused(is_deferred, pooled, monkeypatch):
    pytest.importorskip("offbeat.tensors._conv_pool")
    model = nn.Sequential(block(1), block(4, nn.BatchNorm2d(4))).eval()
    defer(model, ["0.0"]) if is_deferred else conv_pool.fuse_sequentials(model)
    pool_without_indices(model[0])
    assert model[0] not in SUITED_MODELS
    calls, compute, x = [], conv_pool._compute, images(2, 1, 8, 8)
    monkeypatch.setattr(conv_pool, "_compute", lambda *args: calls.append(1) or compute(*args))
    pool_without_indices(model)
    with torch.no_grad():
        assert_identical(call_model(model, x), model(x))
    assert (len(calls), pooled) == (2, [(2, 4, 4, 4)])


@pytest.mark.slow
def test_runs_and_analyses_use_it_unless_plain(pooled):
    split = Split(images(16, 1, 8, 8), torch.arange(16) % 2)
    problem = Supervised(
        model_factory=network, train=split, test=split, loss_function=F.cross_entropy, batch_size=4
    )
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=8)}
    simulate = partial(offbeat.simulate, SGD(), problem, evaluator="serial", **settings)
    plain = simulate(plain=True)
    offbeat.analyze(plain, metrics={"entropy": F.cross_entropy})
    assert not pooled
    run = simulate()
    assert pooled
    assert run.metrics == plain.metrics
    torch.testing.assert_close(run.state_dict, plain.state_dict, rtol=0, atol=0)
    pooled.clear()
    offbeat.analyze(run, metrics={"entropy": F.cross_entropy})
    assert pooled
