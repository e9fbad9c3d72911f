"""The snapshots that a worker process sends for evaluations."""

from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import torch

from offbeat.methods import AllReduceSGD
from offbeat.runtime.engine.status import Snapshot
from offbeat.runtime.engine.tasks import Task
from tests.support.real_runs import experiment
from tests.support.runtime import run_processes


@dataclass
class State:
    values: dict = field(default_factory=OrderedDict)


@pytest.mark.parametrize("clone", [False, True])
def test_a_snapshot_omits_tasks_and_copies_tensors_only_if_asked(clone):
    state = State({"anchor": torch.ones(3), "task": object.__new__(Task)})
    node = SimpleNamespace(rank=0, is_server=False, parameters=torch.ones(3), states={State: state})
    snapshot = Snapshot.of(node, clone=clone)
    values = snapshot.state(State).values
    assert values["task"] is None
    assert (values["anchor"] is not state.values["anchor"]) == clone
    assert (snapshot.parameters is not node.parameters) == clone


@dataclass(frozen=True, kw_only=True)
class Unsendable(AllReduceSGD):
    async def step(self, node):
        node.state(State)
        await super().step(node)


@pytest.mark.slow
@pytest.mark.parametrize("every", [32, 10**9])
def test_a_state_that_cannot_be_sent_is_reported(every):
    run = run_processes(experiment(Unsendable(), samples=32_000, evaluate_every=every))
    assert "OrderedDict cannot be encoded" in run.error
