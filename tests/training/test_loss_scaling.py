"""A forward pass in float16 keeps its small gradients, and a large one is not lost to overflow."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.testing import small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.layers import case


class Scaled(nn.Linear):
    """Its gradient passes through `dtype` at `factor` times the usual size."""

    def __init__(self, dtype, factor):
        super().__init__(6, 3)
        self.dtype, self.factor = dtype, factor

    def forward(self, inputs):
        outputs = F.dropout(super().forward(inputs), 0.2, self.training).to(self.dtype).float()
        return outputs.detach() + self.factor * (outputs - outputs.detach())


def step(model, factor, **settings):
    """Return the update of one step, as if the factor were 1."""
    optimizer = partial(torch.optim.SGD, lr=1 / factor)
    settings |= {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(epochs=1)}
    run = offbeat.simulate(AllReduceSGD(), case(model), optimizer=optimizer, **settings)
    return run.vector - ExperimentSetup(run.experiment).initial


@pytest.mark.parametrize("settings", [{}, {"evaluator": "pool"}, {"full_batch": True}])
@pytest.mark.parametrize("factor", [1e-7, 1e3])
def test_the_gradient_is_that_of_float32(factor, settings):
    found, expected = (
        step(partial(Scaled, dtype, factor), factor, **settings)
        for dtype in (torch.float16, torch.float32)
    )
    assert (found - expected).norm() < 0.01 * expected.norm()


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-7, 1e3])
def test_a_compiled_model(factor):
    class Half(Scaled):
        def forward(self, inputs):
            outputs = F.linear(inputs.to(self.dtype), self.weight.to(self.dtype)).float()
            return outputs.detach() + factor * (outputs - outputs.detach())

    found = step(lambda: torch.compile(Half(torch.float16, 1), backend="aot_eager"), factor)
    expected = step(partial(Half, torch.float32, 1), factor)
    assert (found - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize(
    ("model", "scales"),
    [
        (partial(Scaled, torch.float16, 1), True),
        (partial(Scaled, torch.bfloat16, 1), False),
        (partial(Scaled, torch.float32, 1), False),
    ],
)
def test_only_float16_is_scaled(model, scales):
    experiment = small_experiment(AllReduceSGD(), problem=case(model))
    assert ExperimentSetup(experiment).scales_loss == scales
