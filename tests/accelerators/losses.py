"""Losses and models with CPU tensors on the stand-in device. `test_stand_in.py` runs these."""

from functools import partial

import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from tests.accelerators.stand_in import DEVICE
from tests.support.edits import EDITS, with_one_model

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, :3].argmax(1))
WEIGHTS = torch.tensor([1.0, 2.0, 3.0])


class Focal(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.CrossEntropyLoss(WEIGHTS.clone(), reduction="none")
        self.gamma = 2.0
        self.scales = nn.Parameter(torch.ones(20_000), requires_grad=False)

    def forward(self, outputs, targets):
        losses = self.inner(outputs * self.scales[-3:], targets)
        return (losses * (1 - (-losses).exp()) ** self.gamma).mean()


class Centered(Focal):
    """Keeps a list, a counter, a buffer that it replaces and one that it writes to."""

    def __init__(self):
        super().__init__()
        self.register_buffer("replaced", torch.zeros(3))
        self.register_buffer("written", torch.zeros(3))
        self.values, self.calls = [], 0

    def forward(self, outputs, targets):
        if self.training:
            self.replaced = self.replaced / 2 + outputs.detach().mean(0)
            self.written.data.add_(outputs.detach().mean(0), alpha=0.1)
            self.values.append(0.0)
            self.calls += 1
        return super().forward(outputs - self.replaced - self.written, targets)


def train(loss, device, **settings):
    parts = {"train": DATA, "test": DATA, "loss_function": loss, "batch_size": 8}
    problem = Supervised(model_factory=partial(nn.Linear, 8, 3), **parts)
    settings |= {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(epochs=3)}
    return offbeat.simulate(AsyncSGD(), problem, device=device, evaluate_every=64, **settings)


def test_edits_between_runs_take_effect():
    loss = nn.CrossEntropyLoss(WEIGHTS.clone())
    train(loss, DEVICE)
    loss.label_smoothing = 0.3
    loss.weight.data[0] = 5.0
    found = train(loss, DEVICE).metrics[-1].loss
    assert found == pytest.approx(train(loss, "cpu").metrics[-1].loss, rel=1e-4)
    assert loss.weight.is_cpu


@pytest.mark.parametrize("kind", [Focal, Centered])
def test_a_callback_sees_and_edits_the_loss_as_on_the_cpu(kind):
    def annealed(device):
        def anneal(row):
            seen.append((len(getattr(loss, "values", ())), getattr(loss, "calls", 0)))
            loss.gamma *= 0.7
            loss.inner.weight[0] += 1
            loss.scales.data.mul_(0.9)

        loss, seen = kind(), []
        run = train(loss, device, progress=anneal, evaluator="serial")
        assert all(buffer.is_cpu for buffer in loss.buffers())
        return run.vector.cpu(), seen

    torch.testing.assert_close(annealed(DEVICE), annealed("cpu"), rtol=1e-4, atol=1e-5)


def test_edits_of_a_reused_model_reach_its_copies_on_the_device():
    def edit(model):
        for name in "large buffer", "new buffer", "frozen weight", "frozen statistics":
            EDITS[name](model)

    run = with_one_model(edit, device=DEVICE)
    expected = with_one_model(edit, evaluator="serial")
    torch.testing.assert_close(run.vector.cpu(), expected.vector, atol=1e-4, rtol=1e-4)
