"""Simulate without costs, and compare the result with steps taken by hand."""

import torch

from offbeat.cluster import Cluster, Constant
from offbeat.testing import simulated
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.experiments import small_experiment

EQUAL = Constant(seconds=0.01)


def free(workers, **settings):
    return Cluster(workers=workers, compute=EQUAL, latency=0.0, bandwidth=float("inf"), **settings)


def close(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10)


def by_hand(experiment):
    """Return a function for a quadratic's closed-form minibatch gradient: A^T (A x - b) / batch."""
    setup = ExperimentSetup(experiment)
    A, b = setup.data.train.inputs, setup.data.train.targets

    def gradient(x, rank, step):
        rows = setup.batches[rank].indices(step)
        return A[rows].T @ (A[rows] @ x - b[rows]) / len(rows)

    return gradient


def run_of(method, workers=4, steps=24, lr=0.05, momentum=0.0, **settings):
    experiment = small_experiment(
        method, workers=workers, steps=steps, lr=lr, momentum=momentum, cluster=free(workers),
        **settings,
    )  # fmt: skip
    return simulated(experiment), by_hand(experiment)
