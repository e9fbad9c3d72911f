"""Real runs of a model of over 16 MiB, whose processes free the copies that they do not need."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from offbeat.cluster import Fault
from offbeat.experiments.experiment import Budget
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD, Hogwild, SyncSGD
from offbeat.problems import Digits
from offbeat.testing import simulated
from offbeat.training.checkpoint import checkpoints
from tests.support.real_runs import assert_replays, experiment
from tests.support.runtime import Coordinator, Members, run_processes

pytestmark = pytest.mark.slow

PROBLEM = Digits(hidden=57_000)
NEVER = 10**9


def large(method, workers=2, *, steps=8, **settings):
    settings = {"evaluate_every": NEVER, "evaluate_train": 16, "lr": 1e-3} | settings
    planned = experiment(method, workers, samples=steps * workers * 16, **settings)
    return replace(planned, problem=PROBLEM)


def exit_once(node, folder):
    """End the last node's process if there is a file `exit`. If it has text, await a checkpoint."""
    marker = Path(folder, "exit")
    is_due = node.rank == node.size - 1 and node.round >= 2 and marker.exists()
    if is_due and (not marker.read_text() or checkpoints(Path(folder))):
        marker.unlink()
        os._exit(1)


@dataclass(frozen=True, kw_only=True)
class FailingAllReduce(AllReduceSGD):
    folder: str

    async def step(self, node):
        exit_once(node, self.folder)
        await super().step(node)


@dataclass(frozen=True, kw_only=True)
class FailingSync(SyncSGD):
    folder: str

    async def serve(self, node):
        exit_once(node, self.folder)
        await super().serve(node)


@pytest.mark.parametrize("kind", [FailingAllReduce, FailingSync])
def test_a_restart_from_the_beginning_equals_the_run_without_it_and_replays(kind, tmp_path):
    planned = large(kind(folder=str(tmp_path)), steps=4, evaluate_every=64)
    expected = run_processes(planned).vector
    assert expected.nbytes > 16 << 20
    (tmp_path / "exit").touch()
    run = run_processes(planned, tmp_path, checkpoint_every=NEVER)
    assert run.error is None
    assert "all nodes rolled back to 0.00 s" in run.notes
    assert torch.equal(run.vector, expected)
    assert_replays(run, tmp_path)


def test_a_restart_from_a_checkpoint_replays(tmp_path):
    (tmp_path / "exit").write_text("after a checkpoint")

    def stop_after_the_restart(row):
        if any("rolled back" in note for note in coordinator.state.notes):
            raise StopIteration

    planned = large(FailingAllReduce(folder=str(tmp_path)), steps=10_000, evaluate_every=160)
    coordinator = Coordinator(planned, tmp_path, stop_after_the_restart, checkpoint_every=0.2)
    run = coordinator.run()
    assert (run.stop, run.error) == ("early", None)
    assert any("start at a checkpoint" in note for note in assert_replays(run, tmp_path).notes)


def run_with_late_worker(method, directory):
    """Run until worker 0, which joins after the others have freed their initial model, computes."""

    def stop_after_the_join(row):
        late = coordinator.members.all[0]
        if late.incarnation and late.status is not None and late.status.computed:
            raise StopIteration

    join = Fault(kind="join", rank=0, at=0.1)
    planned = large(method, faults=(join,), budget=Budget(seconds=300.0), evaluate_every=160)
    coordinator = Coordinator(planned, directory, stop_after_the_join)
    return coordinator.run()


@pytest.mark.parametrize("method", [AsyncSGD(), Hogwild()], ids=["AsyncSGD", "Hogwild"])
def test_a_worker_joins_late(method, tmp_path):
    run = run_with_late_worker(method, tmp_path)
    assert (run.stop, run.error) == ("early", None)
    assert set(run.trace.gradients["node"]) == {0, 1}
    assert run.metrics[-1].loss < run.metrics[0].loss
    if not method.shares_parameters:
        assert_replays(run, tmp_path)


def test_a_process_that_needs_its_freed_parameters_fails(tmp_path, monkeypatch):
    restore = Members.restore
    monkeypatch.setattr(Members, "restore", lambda self, member, _: restore(self, member, {}))
    run = run_with_late_worker(Hogwild(), tmp_path)
    assert "node 1 got no state, and its initial one has been freed" in run.error


def test_one_hogwild_worker_that_reuses_its_copy_equals_sgd():
    run = run_processes(large(Hogwild(), 1, evaluate_every=48))
    assert torch.equal(run.vector, simulated(large(SGD(), 1)).vector)


def test_only_one_hogwild_worker_sends_the_parameters(monkeypatch):
    sizes, handle = {0: set(), 1: set()}, Coordinator._handle_message

    def record(self, member, message):
        sizes[member.host].update(len(node.parameters) for node in getattr(message, "nodes", ()))
        handle(self, member, message)

    monkeypatch.setattr(Coordinator, "_handle_message", record)
    run = run_processes(large(Hogwild(), evaluate_every=64, track=["workers"]))
    assert sizes == {0: {len(run.vector)}, 1: {0}}
    assert all(row.extra["worker_loss"] == row.loss for row in run.metrics)
