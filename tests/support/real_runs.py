"""Small experiments for real processes, and checks of what they leave behind."""

from __future__ import annotations

import functools
import os
from pathlib import Path

import pytest
import torch

from offbeat.cluster import Cluster
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.experiments.runs import Run
from offbeat.experiments.training.replay import replay_run
from offbeat.problems import Digits
from tests.support.leaks import folders_of

ARITHMETIC_VARIANTS = ("DelayAdaptiveSGD", "RingmasterSGD", "SoftsyncSGD", "DelayCompensatedSGD")
"""Methods that run the same roles as RennalaSGD or AdaptiveDelayCompensatedSGD.

Only their coefficients differ, so the tests of transports and kills skip them.
"""


def experiment(
    method: Method, workers: int = 2, *, samples: int = 1600, lr: float = 0.1, **kwargs
) -> Experiment:
    cluster = Cluster(workers=workers, faults=kwargs.pop("faults", ()))
    return Experiment(
        method=method,
        problem=Digits(),
        cluster=cluster,
        optimizer=functools.partial(torch.optim.SGD, lr=lr, momentum=0.5),
        budget=kwargs.pop("budget", Budget(samples=samples)),
        **kwargs,
    )


def assert_replays(run: Run, directory: Path) -> Run:
    replayed = replay_run(run.experiment, directory / "journals")
    assert torch.equal(replayed.vector, run.vector)
    return replayed


@pytest.fixture(autouse=True)
def nothing_left_behind():
    yield
    assert not folders_of(os.getpid())
    # Only the fork server remains, and it has no children.
    servers = [pid for pid, parent in parents().items() if parent == os.getpid()]
    assert not [pid for pid, parent in parents().items() if parent in servers]


def parents() -> dict[int, int]:
    """Return the parent PID of every live process on this machine."""
    found: dict[int, int] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent, *_ = stat.read_text().rsplit(")", 1)[1].split()
            if state != "Z":
                found[int(stat.parent.name)] = int(parent)
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found
