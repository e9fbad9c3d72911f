"""The outputs of an autocast in `forward` are evaluated in float32."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat.problems import Split, Supervised, evaluate_model

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
WEIGHTS = torch.tensor([1.0, 2.0, 1.0]).bfloat16()


class Mixed(nn.Linear):
    def forward(self, x):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            return super().forward(x)


def evaluate(model, loss, targets=Y):
    data = Split(X, targets)
    metrics = {"bits": lambda outputs, targets: 8 * outputs.itemsize}
    parts = {"train": data, "test": data, "batch_size": 16, "metrics": metrics}
    problem = Supervised(model_factory=lambda: model, loss_function=loss, **parts)
    return evaluate_model(problem, model, data)


def test_the_loss_is_not_rounded_to_16_bits():
    model = Mixed(8, 3)
    expected = F.cross_entropy(model(X).float(), Y).item()
    assert evaluate(model, F.cross_entropy)["loss"] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(
    ("dtype", "loss", "targets"),
    [
        (torch.bfloat16, F.cross_entropy, Y),
        (torch.float32, nn.CrossEntropyLoss(WEIGHTS), Y),
        (torch.float32, partial(F.cross_entropy, weight=WEIGHTS), Y),
        (torch.float32, F.mse_loss, X[:, :3].bfloat16()),
    ],
)
def test_a_model_a_loss_or_targets_in_16_bits_keep_them(dtype, loss, targets):
    assert evaluate(Mixed(8, 3).to(dtype), loss, targets)["bits"] == 16
