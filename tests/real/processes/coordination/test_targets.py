"""A real run ends with the snapshot that met its target, however far the workers got past it."""

import json
import queue
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat import Budget
from offbeat.cli import main
from offbeat.cluster import Fault
from offbeat.methods import ADPSGD, AllReduceSGD, AsyncSGD, Hogwild, StochasticGradientPush
from offbeat.problems import Digits, Supervised
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.directories import contents
from tests.support.real_runs import (
    assert_replays,
    experiment,
    inject_faults_at_the_start,
    nothing_left_behind,
)
from tests.support.runtime import (
    Agent,
    AgentSettings,
    Coordinator,
    RendezvousSettings,
    run_processes,
)

pytestmark = pytest.mark.slow

__all__ = ["nothing_left_behind"]

LOSS = Budget(train_loss=0.8, samples=10**8)


def assert_ends_at_target(run, directory=None, stop="train_loss"):
    assert (run.error, run.stop) == (None, stop)
    *earlier, last = run.metrics
    reached = run.experiment.budget.target_reached
    assert reached(last)
    assert not any(map(reached, earlier))
    loss = ExperimentSetup(run.experiment).evaluation.train_loss(run.vector)
    assert loss == pytest.approx(last.train_loss)
    assert run.seconds == run.traced == last.seconds
    assert run.trace.gradients["end_ns"].max(initial=0) / 1e9 <= run.seconds
    return directory and assert_replays(run, directory)


@pytest.mark.parametrize(
    ("method", "budget", "stop"),
    [
        (StochasticGradientPush(), LOSS, "train_loss"),
        (AllReduceSGD(), LOSS, "train_loss"),
        (AsyncSGD(), replace(LOSS, train_loss=None, accuracy=0.8), "accuracy"),
        (ADPSGD(), replace(LOSS, train_loss=9.0), "train_loss"),  # The initial model meets it.
    ],
)
def test_row_trace_and_replay_end_at_the_snapshot(method, budget, stop, tmp_path):
    run = run_processes(experiment(method, budget=budget, evaluate_every=800), tmp_path)
    replayed, last = assert_ends_at_target(run, tmp_path, stop), run.metrics[-1]
    for each in (run, replayed):
        assert 16 * len(each.trace.gradients) == each.metrics[-1].samples == last.samples
        assert len(each.trace.steps) == each.metrics[-1].steps == last.steps


def test_hogwild_keeps_a_copy_of_the_shared_parameters():
    assert_ends_at_target(run_processes(experiment(Hogwild(), budget=LOSS)))


def test_batch_norm_statistics_belong_to_the_snapshot(tmp_path):
    split = Digits().data().train
    data = TensorDataset(split.inputs[:256].flatten(1), split.targets[:256])
    problem = Supervised(
        model_factory=lambda: nn.Sequential(nn.Linear(64, 10), nn.BatchNorm1d(10)),
        train=data,
        test=data,
        loss_function=nn.CrossEntropyLoss(),
        batch_size=16,
    )
    run = run_processes(replace(experiment(AsyncSGD(), budget=LOSS), problem=problem), tmp_path)
    assert_ends_at_target(run, tmp_path)
    x, y = data.tensors
    loss = nn.functional.cross_entropy(run.model()(x), y).item()
    assert loss == pytest.approx(run.metrics[-1].loss, rel=1e-4)


def test_workers_may_crash_before_and_after_the_snapshot(tmp_path, monkeypatch):
    stop = Coordinator._stop

    def kill_and_stop(self, reason):
        self.members.kill(self.members.of_rank(1))
        stop(self, reason)

    monkeypatch.setattr(Coordinator, "_stop", kill_and_stop)
    inject_faults_at_the_start(monkeypatch)
    crash = Fault(kind="crash", rank=2, at=0.0)
    run = run_processes(experiment(ADPSGD(), 4, budget=LOSS, faults=(crash,)), tmp_path)
    assert_ends_at_target(run, tmp_path)


def test_an_interrupt_at_the_target_keeps_that_model(tmp_path):
    def interrupt(row):
        if LOSS.target_reached(row):
            signal.raise_signal(signal.SIGINT)

    run = run_processes(experiment(AsyncSGD(), budget=LOSS), tmp_path, interrupt)
    assert_ends_at_target(run, tmp_path, "interrupted")


def test_two_machines(tmp_path):
    planned, address, secret = experiment(ADPSGD(), budget=LOSS), queue.SimpleQueue(), b"s" * 32

    def run_agent():
        settings = AgentSettings(coordinator=address.get(timeout=60), slots=1, secret=secret)
        return Agent(planned, settings).run().stop

    rendezvous = RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=1, secret=secret, on_listening=address.put
    )
    with ThreadPoolExecutor(1) as pool:
        agent = pool.submit(run_agent)
        run = run_processes(planned, tmp_path, rendezvous=rendezvous)
        assert agent.result(timeout=60) == "train_loss"
    assert_ends_at_target(run, tmp_path)


def test_damaged_marks_and_resuming(tmp_path, capsys):
    line = "run --method AsyncSGD --budget.train_loss 1.5 --budget.epochs 9999 --checkpoint 600"
    assert main([*line.split(), "--out", str(tmp_path)]) == 0
    saved, run = contents(tmp_path), offbeat.load_run(tmp_path)
    assert main(["run", "--resume", str(tmp_path)]) == 0
    assert "set a stricter --budget.train_loss" in capsys.readouterr().err
    assert contents(tmp_path) == saved

    mark = tmp_path / "journals" / "target.json"
    lengths = [[1], {"node-0.journal": "1"}, {"node-0.journal": 10**9}, {"node-9.journal": 1}]
    for text in ["", "[]", "{}", *(json.dumps({"lengths": each}) for each in lengths)]:
        mark.write_text(text)
        with pytest.raises(ValueError, match=r"target\.json is damaged: .*; restore it"):
            offbeat.replay(tmp_path)

    samples = 320 + max(int(path.name) for path in (tmp_path / "checkpoints").iterdir())
    stricter = ["--budget.train_loss", "1e-9", "--budget.samples", str(samples)]
    assert main(["run", "--resume", str(tmp_path), *stricter]) == 0
    longer = offbeat.load_run(tmp_path)
    assert longer.metrics[-1].samples == samples > run.metrics[-1].samples
    assert not mark.exists()
    assert torch.equal(offbeat.replay(tmp_path).vector, longer.vector)
