"""Check models whose derivatives need special handling against dense Hessians and plain loops."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector, parametrizations, vector_to_parameters

import offbeat
from offbeat.analysis import analyze, hessian_eigenvalues, hessian_trace
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised


def gradient(model, loss, x, y, point):
    vector_to_parameters(point.clone(), model.parameters())
    parts = torch.autograd.grad(loss(model(x), y), [*model.parameters()], materialize_grads=True)
    return torch.cat([part.flatten() for part in parts])


def dense_hessian(model, loss, x, y):
    """Return the Hessian from central differences of the gradient, without double backward."""
    at, w = partial(gradient, model, loss, x, y), parameters_to_vector(model.parameters()).detach()
    rows = [(at(w + e) - at(w - e)) / 2e-5 for e in 1e-5 * torch.eye(len(w), dtype=w.dtype)]
    at(w)
    return torch.stack(rows)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*weight_norm.*deprecated")
@pytest.mark.parametrize(
    "normalized",
    [
        parametrizations.weight_norm,
        partial(parametrizations.weight_norm, dim=1),
        partial(parametrizations.weight_norm, dim=None),
        nn.utils.weight_norm,
    ],
)
def test_hessian_of_weight_normalized_layers_matches_finite_differences(normalized):
    torch.manual_seed(0)
    x, y = torch.randn(32, 3).double(), torch.randint(3, (32,))
    layers = normalized(nn.Linear(3, 4)), nn.Tanh(), normalized(nn.Linear(4, 3))
    model = nn.Sequential(*layers).double()
    dense = dense_hessian(model, F.cross_entropy, x, y)
    top = hessian_eigenvalues(model, F.cross_entropy, [(x, y)], k=3)
    assert top == pytest.approx(torch.linalg.eigvalsh(dense).flip(0)[:3].tolist(), rel=3e-3)
    trace = hessian_trace(model, F.cross_entropy, [(x, y)], probes=len(dense))
    assert trace.value == pytest.approx(dense.trace().item(), rel=1e-6)


class Residual(nn.Module):
    """The residual u' + u of a physics-informed network."""

    def __init__(self, convolutional=False, detach=True):
        super().__init__()
        torch.manual_seed(0)
        layers = [nn.Linear(1, 6), nn.Tanh(), nn.Linear(6, 1)]
        if convolutional:
            pooled = nn.Conv2d(1, 2, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
            layers = [nn.Linear(1, 16), nn.Unflatten(1, (1, 4, 4)), *pooled, nn.Linear(2, 1)]
        self.u, self.detach = nn.Sequential(*layers), detach

    def forward(self, t):
        t = (t.detach() if self.detach else t).requires_grad_()
        u = self.u(t)
        return torch.autograd.grad(u.sum(), t, create_graph=True)[0] + u


def simulate(factory, loss=F.mse_loss):
    t = torch.linspace(0, 1, 32)[:, None]
    data = Split(t, t.sin())
    problem = Supervised(
        model_factory=factory,
        train=data,
        validation=data,
        test=data,
        loss_function=loss,
        batch_size=8,
        metrics={"error": lambda outputs, targets: abs(outputs.numpy() - targets.numpy()).mean()},
    )
    return offbeat.simulate(
        AllReduceSGD(),
        problem,
        cluster=offbeat.Cluster(workers=4),
        budget=offbeat.Budget(samples=320),
        optimizer=partial(torch.optim.SGD, lr=0.05),
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "in place", "convolutional", "shared"])
def test_a_model_that_differentiates_in_its_inputs_is_trained_and_analyzed(kind):
    factory = partial(Residual, convolutional=kind == "convolutional", detach=kind != "in place")
    shared = factory()
    run = simulate((lambda: shared) if kind == "shared" else factory)
    model, t = factory().double(), torch.linspace(0, 1, 32).double()[:, None]
    y, w = t.sin(), parameters_to_vector(model.parameters()).detach()
    for _ in range(10):
        w = w - 0.05 * gradient(model, F.mse_loss, t, y, w)
    vector_to_parameters(w, model.parameters())
    assert run.metrics[-1].loss == pytest.approx(F.mse_loss(model(t), y).item(), rel=1e-4)
    top = torch.linalg.eigvalsh(dense_hessian(model, F.mse_loss, t, y))[-1].item()
    assert hessian_eigenvalues(model, F.mse_loss, [(t, y)])[0] == pytest.approx(top, rel=2e-3)
    if kind == "plain":
        assert analyze(run).eigenvalues[0] == pytest.approx(top, rel=2e-3)


def test_autograd_grad_in_the_loss_raises_an_error_that_suggests_moving_it_to_forward():
    class Both(Residual):
        def forward(self, t):
            return self.u(t := t.detach().requires_grad_()), t

    def loss(outputs, targets):
        u, t = outputs
        return F.mse_loss(torch.autograd.grad(u.sum(), t, create_graph=True)[0] + u, targets)

    with pytest.raises(ValueError, match="grad in the model's forward"):
        simulate(Both, loss)
