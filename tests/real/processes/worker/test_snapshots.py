"""The snapshots that a worker process sends for evaluations."""

from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import torch

from offbeat.engine.status import Snapshot
from offbeat.engine.tasks import Task
from offbeat.methods import AllReduceSGD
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


def local_class():
    @dataclass
    class Local:
        count: int = 0

    return Local


LOCAL = local_class()


@dataclass(frozen=True, kw_only=True)
class Unsendable(AllReduceSGD):
    is_local: bool

    async def step(self, node):
        node.state(LOCAL if self.is_local else State)
        await super().step(node)


@pytest.mark.slow
@pytest.mark.parametrize("every", [32, 10**9])
@pytest.mark.parametrize(
    ("is_local", "text"),
    [
        (False, "OrderedDict cannot be encoded"),
        (True, "<locals>.Local, which cannot be found by that name; define the class at the top"),
    ],
)
def test_a_state_that_cannot_be_sent_is_reported(every, is_local, text):
    run = run_processes(experiment(Unsendable(is_local=is_local), evaluate_every=every))
    assert text in run.error
