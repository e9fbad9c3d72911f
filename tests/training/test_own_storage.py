"""Each parameter begins its own storage, and editing a trained model changes no other."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.analysis import hessian_eigenvalues
from offbeat.analysis.runs import final_model
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised
from offbeat.training.gradient_backends import EvaluationBuffer

INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
LABELS = INPUTS[:, :3].argmax(1)


class Hankel(nn.Module):
    def __init__(self):
        super().__init__()
        self.diagonals = nn.Parameter(torch.randn(9))

    def forward(self, x):
        return x @ self.diagonals.as_strided((5, 5), (1, 1), storage_offset=0)


class Fourier(nn.Module):
    def __init__(self):
        super().__init__()
        self.pairs = nn.Parameter(torch.randn(3, 2))

    def forward(self, x):
        return torch.fft.irfft(torch.fft.rfft(x) * torch.view_as_complex(self.pairs), n=5)


def network(layer, dtype=torch.float32):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 5), layer(), nn.Linear(5, 3)).to(dtype)  # 25 come first.


def train(factory, dtype=torch.float32, **settings):
    data = Split(INPUTS.to(dtype), LABELS)
    problem = Supervised(
        model_factory=factory,
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=8,
        validation=0,
    )
    settings |= {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(epochs=5)}
    optimizer = partial(torch.optim.SGD, lr=0.1)
    return offbeat.simulate(AllReduceSGD(), problem, optimizer=optimizer, **settings)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("layer", [Hankel, Fourier])
def test_a_layer_that_reads_its_storage_trains_as_in_a_loop(layer, dtype):
    model = network(layer, dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        F.cross_entropy(model(INPUTS.to(dtype)), LABELS).backward()
        optimizer.step()
    run = train(partial(network, layer, dtype), dtype)
    torch.testing.assert_close(dict(run.parameters), dict(model.state_dict()))
    loss = F.cross_entropy(model(INPUTS.to(dtype)), LABELS).item()
    assert run.metrics[-1].loss == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("layer", [Hankel, Fourier])
def test_its_analysis_finds_the_curvature_of_autograd(layer):
    model = network(layer, torch.float64)
    named = dict(model.named_parameters())

    def loss(vector):
        parts = vector.split([p.numel() for p in named.values()])
        values = {n: part.view_as(named[n]) * 1 for n, part in zip(named, parts, strict=True)}
        return F.cross_entropy(torch.func.functional_call(model, values, INPUTS.double()), LABELS)

    center = nn.utils.parameters_to_vector(named.values()).detach()
    expected = torch.linalg.eigvalsh(torch.autograd.functional.hessian(loss, center))[-1]
    (found,) = hessian_eigenvalues(model, F.cross_entropy, [(INPUTS.double(), LABELS)], k=1)
    assert float(found) == pytest.approx(float(expected), rel=1e-3)


def test_parameters_use_a_snapshot_without_a_copy():
    model = network(Fourier)
    model.append(nn.ParameterList([torch.empty(0)]))
    buffer = EvaluationBuffer(model)
    snapshot = torch.zeros(buffer.layout.size)
    buffer.hold(snapshot, again=True)
    snapshot.fill_(2)
    assert all(p.storage_offset() == 0 and p.eq(2).all() for p in model.parameters())


def test_the_models_of_track_and_analyze_own_their_frozen_weights():
    backbone = nn.Linear(4, 8).requires_grad_(False)
    before = backbone.weight.clone()

    def factory():
        return nn.Sequential(backbone, nn.Linear(8, 3))

    def prune(state):
        state.model(state.parameters)[0].weight.zero_()

    run = train(factory, track=[prune])
    final_model(run, "cpu")[0].weight.zero_()
    assert torch.equal(backbone.weight, before)
    assert torch.equal(run.vector, train(factory).vector)
