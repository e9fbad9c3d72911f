"""The largest stable learning rate of asynchronous SGD on a parabola of curvature 1."""

import functools
import math

import pytest
import torch

import offbeat
from offbeat.cluster import Constant
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised

ZEROS = Split(torch.ones(4, 1), torch.zeros(4, 1))
PARABOLA = Supervised(
    model_factory=lambda: torch.nn.Linear(1, 1, bias=False),
    train=ZEROS,
    validation=ZEROS,
    test=ZEROS,
    loss_function=lambda outputs, targets: 0.5 * (outputs - targets).square().mean(),
    batch_size=1,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("delay", "momentum", "limit"),
    [(3, 0, 2 * math.sin(math.pi / (4 * 3 + 2))), (0, 0.5, 2 * (1 + 0.5)), (1, 0.5, 1 - 0.5)],
)
def test_asynchronous_sgd_is_stable_up_to_the_closed_form_learning_rate(delay, momentum, limit):
    for lr, is_stable in ((0.95 * limit, True), (1.05 * limit, False)):
        run = offbeat.simulate(
            AsyncSGD(),
            PARABOLA,
            cluster=offbeat.Cluster(workers=delay + 1, compute=Constant(seconds=0.01)),
            optimizer=functools.partial(torch.optim.SGD, lr=lr, momentum=momentum),
            budget=offbeat.Budget(samples=300),
        )
        largest = max(row.loss for row in run.metrics[-10:])
        assert (run.error is None and largest < run.metrics[0].loss) == is_stable
