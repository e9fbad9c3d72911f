"""`stop_outdated` of Ringmaster and Rennala, against a loop that sees all workers."""

from functools import partial

import pytest
import torch

import offbeat
from offbeat.cluster import Constant
from offbeat.methods import RennalaSGD, RingmasterSGD
from offbeat.methods.capabilities import runs_in_script
from offbeat.problems import Objective
from offbeat.testing import check_method, check_resume

TIMES = (1.0, 2**0.5, 3**0.5, 7**0.5)


def reference(threshold, batch, gradients):
    """Minimize x^2 from 1, and return the last iterate and its time."""
    iterates, gathered, now = [1.0], [], 0.0
    due, versions = list(TIMES), [0] * len(TIMES)
    for _ in range(gradients):
        now = min(due)
        finished = due.index(now)
        gathered.append(2 * iterates[versions[finished]])
        if len(gathered) == batch:
            iterates.append(iterates[-1] - 0.02 * sum(gathered) / batch)
            gathered.clear()
        for worker, seconds in enumerate(TIMES):
            if worker == finished or len(iterates) - 1 - versions[worker] >= threshold:
                due[worker], versions[worker] = now + seconds, len(iterates) - 1
    return iterates[-1], now


@pytest.mark.parametrize(
    ("method", "threshold", "batch"),
    [
        (RingmasterSGD(delay_threshold=3, stop_outdated=True), 3, 1),
        (RennalaSGD(gradients=2, stop_outdated=True), 1, 2),
    ],
)
def test_iterates_and_times_match_and_stopped_gradients_are_free(method, threshold, batch):
    computes = {rank: Constant(seconds=seconds) for rank, seconds in enumerate(TIMES)}
    run = offbeat.simulate(
        method,
        Objective(function=torch.square, start=torch.tensor(1.0).double(), noise=0),
        cluster=offbeat.Cluster(workers=4, computes=computes, latency=0, bandwidth=float("inf")),
        optimizer=partial(torch.optim.SGD, lr=0.02),
        budget=offbeat.Budget(samples=30),
        evaluator="serial",
    )
    assert (run.vector.item(), run.seconds) == pytest.approx(reference(threshold, batch, 30))
    assert run.metrics[-1].samples == 30
    assert not runs_in_script(method)


@pytest.mark.slow
def test_conformance_with_two_servers():
    method = RingmasterSGD(delay_threshold=2, stop_outdated=True, servers=2)
    check_method(method)
    check_resume(method)
