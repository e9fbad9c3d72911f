"""An analysis uses the loss's own mean, however the samples are batched."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.analysis import Settings, analyze, gradient_noise_scale, hessian_eigenvalues, objective
from offbeat.analysis.objective import BatchDependenceWarning
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised

GENERATOR = torch.Generator().manual_seed(0)
CLASSES = (torch.rand(1024, generator=GENERATOR) < 0.2).long()
INPUTS = torch.randn(1024, 3, generator=GENERATOR) + CLASSES[:, None]
WEIGHTS = torch.tensor([3.0, 20.0])
BATCHES = list(zip(INPUTS.split(8), CLASSES.split(8), strict=True))


def linear():
    torch.manual_seed(0)
    return nn.Linear(3, 2, bias=False)


def test_top_eigenvalue_with_class_weights_matches_the_dense_hessian():
    model, loss = linear(), nn.CrossEntropyLoss(weight=WEIGHTS)
    hessian = torch.autograd.functional.hessian(
        lambda w: loss(INPUTS @ w.view(2, 3).T, CLASSES), model.weight.detach().flatten()
    )
    batches = list(zip(INPUTS.split(200), CLASSES.split(200), strict=True))
    expected = torch.linalg.eigvalsh(hessian)[-1].item()
    assert hessian_eigenvalues(model, loss, batches)[0] == pytest.approx(expected, rel=1e-4)


def test_gradient_noise_with_class_weights_matches_per_sample_gradients():
    model, weights = linear(), WEIGHTS[CLASSES][:, None]
    errors = model(INPUTS).detach().softmax(1) - F.one_hot(CLASSES)
    gradients = (errors[:, :, None] * INPUTS[:, None]).flatten(1)
    mean = (weights * gradients).sum(0) / weights.sum()
    variance = (weights / weights.mean() * (gradients - mean)).square().sum(1).mean()
    noise = gradient_noise_scale(model, nn.CrossEntropyLoss(weight=WEIGHTS), BATCHES, fraction=1)
    assert noise.squared_norm == pytest.approx(mean.square().sum().item(), rel=1e-4)
    assert noise.variance == pytest.approx(variance.item(), rel=0.2)


def test_a_summed_loss_warns_that_the_analysis_depends_on_the_batch_size():
    with pytest.warns(BatchDependenceWarning, match="depends on the batch size: loss is"):
        gradient_noise_scale(linear(), nn.CrossEntropyLoss(reduction="sum"), BATCHES[:4])


def test_analyze_turns_each_warning_into_one_note(monkeypatch):
    data, loss = Split(INPUTS[:16], CLASSES[:16]), nn.CrossEntropyLoss(reduction="sum")
    splits = dict.fromkeys(("train", "validation", "test"), data)
    problem = Supervised(model_factory=linear, loss_function=loss, batch_size=4, **splits)
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=4)}
    run = offbeat.simulate(AllReduceSGD(), problem, **settings)
    monkeypatch.setattr(objective, "hessian_error", lambda *_: None)
    measures = ("eigenvalues", "sensitivity", "noise")
    batches, unchecked = analyze(run, Settings(measures=measures, batch_size=8)).notes
    assert batches.startswith("the analysis depends on the batch size")
    assert unchecked.startswith("finite differences could not check the Hessian")
