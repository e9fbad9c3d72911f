"""The proof accepts everyday code without state, and such code indeed changes nothing."""

import argparse
import dataclasses
import enum
import linecache
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import problems
from offbeat.models.images import IMAGE_NETWORKS, image_network
from offbeat.models.linear import SparseLinear
from offbeat.models.sequence import CharacterGRU, CharacterTransformer
from offbeat.models.standardize import Standardize
from offbeat.models.translation import TranslationTransformer
from offbeat.problems.least_squares import LinearModel
from offbeat.problems.supervised import penalty_of
from offbeat.problems.tasks.sparse_regression import DiagonalNetwork
from offbeat.tensors.conv_pool import fuse_sequentials
from offbeat.training.proof import known, prove

from .everyday import MODELS, TERMS, Quickstart

UNPROVED = {
    "Discriminator": "a hook",
    "CachedMaskLm": "an assignment to `.src_mask`",
    "LlamaBlock": "`view_as_complex`",
    "LoraLinear": "`+=`, which could change a stored Parameter",
    # Newer versions of torch implement `apply` in C, where the proof cannot follow it.
    "DomainAdversarial": (
        "an assignment to `.alpha`"
        if hasattr(torch.autograd.Function.apply, "__func__")
        else "`.apply` of ReverseLayer"
    ),
    "NumberedLayers": "`getattr`",
    "DeepFm": "ndarray",
    "smoothed": "`.data`",
}


def assert_outcome(name, proof):
    if name in UNPROVED:
        assert UNPROVED[name] in proof.failure
    else:
        assert proof.failure is None


@pytest.mark.parametrize("kind", MODELS)
def test_everyday_models(kind):
    model = kind()
    proof = prove(model, F.cross_entropy, None)
    assert_outcome(kind.__name__, proof)
    model(MODELS[kind])
    assert not proof.has_changed()


@pytest.mark.parametrize("name", TERMS)
def test_everyday_losses_and_penalties(name):
    assert_outcome(name, prove(Quickstart(), TERMS[name]))


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    width: int = 4

    @property
    def half(self):
        return self.width // 2


class Sizes(NamedTuple):
    width: int = 4


class Mode(enum.Enum):
    SUM = 1


class Settings:
    width = 4


class Host(nn.Linear):
    """Runs `function(self, x)` as its `forward`, beside stored values of every kind."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("table", torch.ones(4, 4))
        self.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
        self.norm = nn.BatchNorm1d(4)
        self.sizes = [2, 2]
        self.options = {"width": 4}
        self.config = Config()
        self.namespaces = (SimpleNamespace(width=4), argparse.Namespace(width=4), Sizes())
        self.mode = Mode.SUM

    @property
    def squared(self):
        return self.weight**2

    @staticmethod
    def double_of(x):
        return 2 * x

    @torch.no_grad()
    def target(self, x):
        return self.norm(x)


def hosted(function):
    return type("Hosted", (Host,), {"forward": function})()


def reads_constants(self, x):
    config = self.config
    total = sum(namespace.width for namespace in self.namespaces) + Settings.width
    return x * (total + config.half + self.options["width"] + self.options.get("depth", 1))


def builds_lists(self, x):
    outputs, named = [], {}
    for size in self.sizes:
        outputs.append(x[:, :size] * self.sizes[0])
        outputs += [x]
        named["last"] = outputs.pop()
    return torch.cat([*outputs, *named.values()], dim=1)


def writes_beside_a_buffer(self, x):
    x = x * self.table[0] if self.table is not None else x
    x += self.table[: x.size(0), :]
    for index, layer in enumerate(self.layers):
        x[:, index] = layer(x)[:, 0] + self.layers[len(self.layers) - 1 - index](x)[:, 0]
    return F.relu(self.table * x, inplace=True)


def uses_helpers(self, x):
    if self.mode is not Mode.SUM or x.device != torch.device("cpu"):
        raise ValueError(f"cannot handle {x.shape!r:>8}")
    with torch.no_grad():
        scale = x.abs().max()
    return nn.Linear.forward(self, x) @ self.squared + self.double_of(self.target(x)) / scale


def nests_functions(self, x):
    total = 0

    def add(layer, *, scale=0.5):
        nonlocal total
        total = total + scale * layer(x) + self.bias

    for layer in self.layers:
        add(layer)
    return total


@pytest.mark.parametrize(
    "function",
    [reads_constants, builds_lists, writes_beside_a_buffer, uses_helpers, nests_functions],
)
def test_known_constructs(function):
    model = hosted(function)
    proof = prove(model)
    assert proof.failure is None
    model(torch.ones(4, 4))
    assert not proof.has_changed()


def test_both_forms_of_super():
    class Inner(nn.Linear):
        def forward(self, x):
            return super().forward(x)

    class Outer(Inner):
        def forward(self, x):
            return sum([super(Outer, self).forward(x) for _ in range(2)])

    assert prove(Outer(2, 2)).failure is None


@pytest.mark.parametrize("name", ["CrossEntropyLoss", "BCEWithLogitsLoss", "HuberLoss", "CTCLoss"])
def test_stock_losses(name):
    assert prove(nn.Linear(2, 2), getattr(nn, name)()).failure is None


def test_code_is_judged_as_it_runs_and_not_by_its_source():
    pure = "def loss(outputs, targets):\n    return (outputs - targets).mean()\n"
    counting = "def loss(outputs, targets):\n    loss.calls += 1\n"
    for source, stale in ((pure, counting), (counting, pure)):
        names = {}
        exec(compile(source, "<cell>", "exec"), names)
        linecache.cache["<cell>"] = (len(stale), None, stale.splitlines(True), "<cell>")
        assert prove(None, names["loss"]).holds == (source is pure)
    del linecache.cache["<cell>"]


OWN_MODELS = [
    *(partial(image_network, name, (1, 16, 16), 3) for name in IMAGE_NETWORKS),
    lambda: fuse_sequentials(image_network("lenet5", (1, 16, 16), 3)),
    partial(CharacterTransformer, 5, length=4, width=8, layers=1),
    partial(CharacterGRU, 5, width=4, layers=1),
    partial(TranslationTransformer, 9, length=4, width=8, layers=1, heads=2, dropout=0.1),
    partial(SparseLinear, 3),
    partial(Standardize, (0.5,), (0.2,)),
    partial(LinearModel, 3, torch.float32),
    partial(DiagonalNetwork, 3, 0.1),
]


@pytest.mark.parametrize("factory", OWN_MODELS)
def test_offbeats_own_models(factory):
    assert prove(factory()).failure is None


@pytest.mark.parametrize("kind", [problems.Digits, problems.LeastSquares, problems.MNIST])
def test_offbeats_own_losses(kind):
    assert prove(None, kind().loss).failure is None


@pytest.mark.parametrize("loss", [None, nn.CrossEntropyLoss(torch.ones(3))])
def test_the_loss_and_penalty_of_a_supervised_problem(loss):
    data = problems.Split(torch.zeros(8, 64), torch.zeros(8, dtype=torch.int64))
    problem = problems.Supervised(
        model_factory=Quickstart,
        train=data,
        test=data,
        loss_function=loss,
        penalty=TERMS["penalty"],
        batch_size=2,
    )
    assert prove(problem.model(), problem.loss, penalty_of(problem)).failure is None


def test_every_known_operator_that_writes_to_an_argument_counts_as_a_write():
    for function in known._functions().values():
        name = function.__name__
        operator = getattr(torch.ops.aten, name, None)
        if operator is None or not hasattr(torch, name) or name in known.WRITES:
            continue
        schemas = [getattr(operator, overload)._schema for overload in operator.overloads()]
        positional = (a for schema in schemas for a in schema.arguments if not a.kwarg_only)
        writes = any(a.alias_info and a.alias_info.is_write for a in positional)
        assert known.writes_tensor(name) or not writes, name
