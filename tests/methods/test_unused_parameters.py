"""The optimizer skips a parameter that no worker used, whatever the method does to gradients."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat import compression, methods
from offbeat.collectives.unused import _pack, _unpack
from offbeat.methods import AllReduceSGD, AsyncSGD, CompressedAllReduceSGD, DeMo, PowerSGD
from offbeat.problems import ByGroup, Split, Supervised

INPUTS = torch.randn(32, 16, generator=torch.Generator().manual_seed(0))
INPUTS[:, 0] = torch.arange(32) % 2
DATA = Split(INPUTS, INPUTS.argmax(1))
DECAY = partial(torch.optim.SGD, lr=0.05, momentum=0.5, weight_decay=0.1)
COMPRESSORS = [
    compression.Identity(),
    compression.Half(),
    compression.TopK(fraction=0.1),
    compression.RandomK(fraction=0.5),
    compression.Sign(),
]
TRANSFORMING = [
    *(CompressedAllReduceSGD(compressor=compressor) for compressor in COMPRESSORS),
    CompressedAllReduceSGD(compressor=compression.QSGD(), error_feedback=False),
    PowerSGD(),
    DeMo(),
    methods.SparseAsyncSGD(),
    methods.DANA(),
    methods.FedProx(),
    methods.SCAFFOLD(),
]


class Branch(nn.Module):
    """Its second layer is used if `is_used(inputs)`, with the weight `scale`."""

    def __init__(self, is_used, scale=1.0):
        super().__init__()
        self.is_used = is_used
        self.scale = scale
        self.main = nn.Linear(16, 16)
        self.branch = nn.Linear(16, 16)

    def forward(self, x):
        return self.main(x) + (self.scale * self.branch(x) if self.is_used(x) else 0)


def train(method, factory, call=offbeat.simulate, optimizer=DECAY, data=DATA, **settings):
    problem = Supervised(
        model_factory=factory,
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=4,
        validation=0,
        groups=torch.arange(32) % 2,
    )
    settings = {
        "cluster": offbeat.Cluster(workers=2),
        "budget": offbeat.Budget(epochs=5),
    } | settings
    return call(method, problem, optimizer=optimizer, **settings)


def recording(steps):
    """Return an optimizer factory that notes, for each step, which parameters have no gradient."""

    def factory(named_parameters):
        named = dict(named_parameters)
        optimizer = DECAY(named.values())
        optimizer.register_step_pre_hook(
            lambda *_: steps.append({name for name, p in named.items() if p.grad is None})
        )
        return optimizer

    return factory


def on_first_worker(x):
    return x[0, 0] == 0


@pytest.mark.parametrize("method", TRANSFORMING, ids=repr)
def test_a_layer_is_skipped_from_the_step_in_which_its_use_ends(method):
    steps = []
    train(method, partial(Branch, lambda x: len(steps) < 6), optimizer=recording(steps))
    assert not any(steps[:6])
    assert steps[-4:] == [{"branch.weight", "branch.bias"}] * 4


@pytest.mark.parametrize("method", TRANSFORMING, ids=repr)
def test_a_zero_gradient_is_not_skipped(method):
    steps = []
    train(method, partial(Branch, lambda x: True, -0.0), optimizer=recording(steps))
    assert steps
    assert not any(steps)


@pytest.mark.parametrize("method", [CompressedAllReduceSGD(), PowerSGD(), DeMo()], ids=repr)
def test_a_layer_that_one_worker_uses_is_trained_alike_on_all(method):
    steps = []
    factory = partial(Branch, on_first_worker)
    run = train(method, factory, optimizer=recording(steps), partition=ByGroup())
    assert not any(steps)
    assert run.metrics[-1].consensus == 0


def test_without_loss_compression_equals_all_reduce_for_a_layer_that_is_used_at_times():
    factory = partial(Branch, on_first_worker)
    expected = train(AllReduceSGD(), factory).vector
    for method in (
        CompressedAllReduceSGD(compressor=compression.TopK(fraction=1.0)),
        PowerSGD(min_compression_rate=float("inf")),
    ):
        torch.testing.assert_close(train(method, factory).vector, expected)


@pytest.mark.parametrize("method", [CompressedAllReduceSGD(), PowerSGD()], ids=repr)
def test_error_feedback_loses_nothing_in_skipped_steps(method):
    """A constant gradient in every other step moves a layer as far as without compression."""

    class Constant(nn.Module):
        def __init__(self):
            super().__init__()
            self.main = nn.Parameter(torch.zeros(16))
            self.weight = nn.Parameter(torch.zeros(16, 16))

        def forward(self, x):
            term = (self.weight * INPUTS[:16]).sum() if on_first_worker(x) else 0
            return self.main.sum() + term

    problem = Supervised(model_factory=Constant, train=DATA, test=DATA, batch_size=4, validation=0)
    method = CompressedAllReduceSGD(compressor=COMPRESSORS[2]) if method.messages else method
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(epochs=40)}
    found, expected = (
        offbeat.simulate(each, problem, **settings).parameters["weight"]
        for each in (method, AllReduceSGD())
    )
    assert (found - expected).norm() < 0.1 * expected.norm()


@pytest.mark.parametrize(
    ("method", "sent"),
    [(PowerSGD(), 6848), (CompressedAllReduceSGD(), 960), (DeMo(), 4288)],
    ids=repr,
)
def test_a_run_that_uses_every_parameter_sends_no_list(method, sent):
    run = train(method, partial(Branch, lambda x: True), budget=offbeat.Budget(epochs=1))
    assert run.metrics[-1].bytes == sent


class Table(nn.Module):
    def __init__(self):
        super().__init__()
        self.spare = nn.Embedding(8, 4, sparse=True)
        self.table = nn.Embedding(8, 4, sparse=True)

    def forward(self, tokens):
        return self.table(tokens)


@pytest.mark.parametrize("method", [methods.SparseAsyncSGD(servers=2), DeMo()], ids=repr)
def test_an_unused_table_beside_a_sparse_gradient_keeps_its_values(method):
    data = Split(torch.arange(32) % 8, torch.arange(32) % 4)
    found = train(method, Table, data=data).parameters
    unchanged = train(AsyncSGD(), Table, data=data, optimizer=partial(DECAY, lr=0.0)).parameters
    assert torch.equal(found["spare.weight"], unchanged["spare.weight"])
    assert not torch.equal(found["table.weight"], unchanged["table.weight"])


@pytest.mark.parametrize(
    "side", [torch.empty(0), torch.tensor(3), torch.ones(3).half(), torch.ones(1, 1, 1, 2).bool()]
)
def test_any_side_data_of_a_compressor_survives_the_list(side):
    found, unused = _unpack(_pack(side, [0, 5]))
    torch.testing.assert_close(found, side)
    assert unused == [0, 5]


@pytest.mark.slow
@pytest.mark.parametrize("method", [CompressedAllReduceSGD(), PowerSGD()], ids=repr)
def test_a_real_run_equals_the_simulation(method):
    factory = partial(Branch, on_first_worker)
    expected = train(method, factory, evaluator="serial").vector
    torch.testing.assert_close(train(method, factory, offbeat.run).vector, expected)
