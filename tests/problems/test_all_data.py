"""The partition `AllData`."""

from dataclasses import replace

import pytest
import torch

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import AllData, LeastSquares
from offbeat.training.experiment_setup import ExperimentSetup

EXPERIMENT = offbeat.Experiment(
    method=AsyncSGD(),
    problem=LeastSquares(samples=12, batch_size=4),
    cluster=offbeat.Cluster(workers=20),
    optimizer=torch.optim.SGD,
    budget=offbeat.Budget(epochs=2),
    partition=AllData(),
)


def test_each_worker_reads_every_sample_in_its_own_order():
    workers = ExperimentSetup(EXPERIMENT).batches
    orders = {tuple(i for step in range(3) for i in batches.array(step)) for batches in workers}
    assert len(orders) == 20
    assert all(sorted(order) == list(range(12)) for order in orders)
    assert EXPERIMENT.sample_budget == 24


def test_full_batch_is_refused():
    with pytest.raises(ValueError, match="full_batch cannot be used with partition AllData"):
        replace(EXPERIMENT, full_batch=True)
