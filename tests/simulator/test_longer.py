"""A saved simulation continues to a larger budget, and equals an uninterrupted run."""

import functools
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from offbeat import Budget, Cluster, load_run, simulate
from offbeat.cli import main
from offbeat.methods import (
    ADPSGD,
    DPSGD,
    AllReduceSGD,
    AsyncSGD,
    BackupSyncSGD,
    LocalSGD,
    RingmasterSGD,
    RoundRobinSGD,
)
from offbeat.problems import Supervised
from offbeat.schedule import Cosine, TorchSchedule
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.simulation import Simulation
from offbeat.testing.resumption import is_same_run
from offbeat.training.checkpoint import checkpoints
from tests.support.simulator_checkpoints import FAULTS, UNEVEN, tiny

KEPT = Path("run/continuation")


@pytest.fixture(autouse=True)
def in_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def virtual_intervals(monkeypatch):
    """Count the checkpoint interval in virtual seconds, so that the checkpoints repeat."""
    monkeypatch.setattr(Checkpointing, "_now", lambda _, simulation: simulation.clock.now / 1e9)


def train(experiment, checkpoint: float | None = 1e-9, progress=None, **limits):
    kept = {"directory": "run", "checkpoint": checkpoint, "resume": True}
    return simulate(with_budget(experiment, **limits), progress=progress, **kept)


def with_budget(experiment, **limits):
    return replace(experiment, budget=replace(experiment.budget, **limits))


def assert_continues(experiment, **limits):
    short = train(experiment)
    seen = []
    longer = train(experiment, checkpoint=1000, progress=seen.append, **limits)
    assert is_same_run(longer, simulate(with_budget(experiment, **limits)))
    assert longer.seconds > short.seconds
    assert seen[0].samples > 0
    assert is_same_run(load_run("run"), longer)
    assert is_same_run(load_run("run/earlier/1"), short)
    assert len(checkpoints(KEPT)) == 1
    assert not Path("run/checkpoints").exists()
    assert not Path("run/earlier/1/continuation").exists()


@pytest.mark.parametrize(
    ("method", "cluster"),
    [
        (AllReduceSGD(), UNEVEN),
        (AllReduceSGD(), Cluster(workers=4)),
        (AllReduceSGD(min_workers=2), replace(UNEVEN, faults=FAULTS)),
        (LocalSGD(local_steps=3), UNEVEN),
        (DPSGD(), UNEVEN),
        (BackupSyncSGD(), UNEVEN),
        (AsyncSGD(), UNEVEN),
        (ADPSGD(), replace(UNEVEN, faults=FAULTS)),
        (RoundRobinSGD(), UNEVEN),
        (RingmasterSGD(stop_outdated=True), UNEVEN),
    ],
    ids=lambda value: type(value).__name__,
)
def test_more_samples_equal_an_uninterrupted_run(method, cluster):
    experiment = tiny(method, cluster=cluster)
    samples = 2 * experiment.budget.samples
    assert_continues(replace(experiment, schedule=Cosine(total=samples)), samples=samples)


@pytest.mark.parametrize("method", [AllReduceSGD(), AsyncSGD()], ids=["synchronous", "async"])
def test_more_seconds_equal_an_uninterrupted_run(method):
    assert_continues(tiny(method, budget=Budget(seconds=0.2)), seconds=0.4)


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 96

    def __getitem__(self, index):
        return torch.arange(4.0).add(index).sin() + 0.1 * torch.randn(4), index % 2


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2))


@pytest.mark.parametrize("method", [AllReduceSGD(), AsyncSGD()], ids=["synchronous", "async"])
def test_more_epochs_with_adam_batch_norm_and_transforms(method):
    problem = Supervised(
        model_factory=network,
        train=Noisy(),
        test=Noisy(),
        loss_function=nn.functional.cross_entropy,
        batch_size=4,
    )
    scheduler = functools.partial(torch.optim.lr_scheduler.StepLR, step_size=1, gamma=0.5)
    experiment = replace(
        tiny(method),
        problem=problem,
        optimizer=functools.partial(torch.optim.Adam, lr=0.01),
        schedule=TorchSchedule(scheduler, every="epoch"),
        budget=Budget(epochs=2),
    )
    assert_continues(experiment, epochs=3)
    whole = simulate(with_budget(experiment, epochs=3))
    torch.testing.assert_close(load_run("run").state_dict, whole.state_dict, rtol=0, atol=0)


def test_an_early_stop_is_final_until_the_budget_grows(capsys):
    def stop(row):
        if row.samples:
            raise StopIteration

    experiment = tiny(AsyncSGD())
    assert train(experiment, progress=stop).stop == "early"
    assert "a callback had stopped" not in capsys.readouterr().err
    assert train(experiment).stop == "early"
    assert "a callback had stopped the run in run" in capsys.readouterr().err
    longer = train(experiment, checkpoint=1000, samples=2000)
    assert is_same_run(longer, simulate(with_budget(experiment, samples=2000)))


def test_a_longer_run_that_raises_resumes_and_grows_again():
    def fail(row):
        raise KeyError

    experiment = tiny(AsyncSGD(), budget=Budget(samples=400))
    short = train(experiment)
    with pytest.raises(KeyError):
        train(experiment, checkpoint=1000, progress=fail, samples=800)
    assert is_same_run(load_run("run"), short)
    longer = train(experiment, checkpoint=1000, samples=1200)
    assert is_same_run(longer, simulate(with_budget(experiment, samples=1200)))


def test_a_smaller_budget_loads_its_run():
    experiment = tiny(AsyncSGD())
    runs = {samples: train(experiment, 1000, samples=samples) for samples in (200, 300, 400)}
    files = sorted(Path("run").rglob("*"))
    for samples, run in runs.items():
        assert is_same_run(train(experiment, 1000, samples=samples), run)
    assert sorted(Path("run").rglob("*")) == files


def linear_decay(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 20)


@pytest.mark.parametrize(
    ("budget", "limits"),
    [(Budget(samples=320), {"samples": 800}), (Budget(seconds=0.1), {"seconds": 5.0})],
)
def test_a_negative_learning_rate_is_refused_and_the_saved_run_stays(budget, limits):
    schedule = TorchSchedule(linear_decay, every="step")
    experiment = tiny(AsyncSGD(), budget=budget, schedule=schedule)
    short = train(experiment, 1000)
    for call in train, lambda *_, **limits: simulate(with_budget(experiment, **limits)):
        with pytest.raises(ValueError, match="LambdaLR makes the learning rate negative"):
            call(experiment, 1000, **limits)
    assert is_same_run(load_run("run"), short)
    assert is_same_run(train(experiment, 1000), short)


@pytest.mark.parametrize("loss", ["deleted", "damaged", "replaced"])
def test_without_its_checkpoint_a_longer_run_starts_over(loss, capsys):
    experiment = tiny(AsyncSGD(), budget=Budget(samples=400))
    train(experiment, checkpoint=1000)
    if loss == "deleted":
        shutil.rmtree(KEPT)
    elif loss == "damaged":
        (KEPT / "checkpoints/history").write_bytes(b"")
    else:
        experiment = replace(experiment, seed=1)
        simulate(experiment, directory="run")
        assert checkpoints(Path("run/earlier/1/continuation"))
    longer = train(experiment, checkpoint=None, samples=800)
    assert "the longer run starts from the beginning" in capsys.readouterr().err
    assert is_same_run(longer, simulate(with_budget(experiment, samples=800)))


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"samples": 800}, r"schedule took its length from the budget.*Cosine\(epochs=150\)"),
        ({"samples": 200}, "budget.samples is 400 in the saved run"),
        ({"samples": 800, "seconds": 9.0}, "from a different experiment"),
    ],
)
def test_a_refusal_changes_nothing(limits, message):
    experiment = tiny(AsyncSGD(), budget=Budget(samples=400), schedule=Cosine())
    train(experiment, checkpoint=1000)
    files = sorted(Path("run").rglob("*"))
    with pytest.raises(ValueError, match=message):
        train(experiment, **limits)
    assert sorted(Path("run").rglob("*")) == files


def test_a_longer_run_refuses_a_schedule_that_has_changed_unseen(monkeypatch):
    def scheduler(optimizer):
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, float(os.getenv("DECAY", "0.9")))

    schedule = TorchSchedule(scheduler, every="step")
    experiment = tiny(AsyncSGD(), budget=Budget(samples=400), schedule=schedule)
    train(experiment, checkpoint=1000)
    train(experiment, checkpoint=1000, samples=600)
    files = sorted(Path("run").rglob("*"))
    monkeypatch.setenv("DECAY", "0.8")
    with pytest.raises(ValueError, match=r"is from before .*changed"):
        train(experiment, checkpoint=1000, samples=800)
    assert sorted(Path("run").rglob("*")) == files


def test_a_checkpoint_that_the_budget_has_affected_is_not_continued(monkeypatch):
    experiment = tiny(AsyncSGD(), budget=Budget(samples=400))
    train(experiment, checkpoint=1000)
    monkeypatch.setattr(Simulation, "is_affected_by_budget", lambda *_: True)
    with pytest.raises(ValueError, match="too near the end of its budget"):
        train(experiment, samples=800)


@pytest.mark.parametrize("options", [["--checkpoint", "0.05"], []], ids=["continues", "restarts"])
def test_the_command_trains_for_longer(options, capsys):
    start = ["simulate", "--method", "DPSGD", "--workers", "4", "--evaluate_every", "320"]
    resume = ["simulate", "--resume", "run"]
    assert main([*start, "--budget.samples", "640", "--out", "run", *options]) == 0
    assert main([*resume, "--budget.epochs", "2"]) == 2
    assert "already ended with --budget.samples 640; raise that" in capsys.readouterr().err
    assert main([*resume, "--budget.samples", "1280", "--seed", "1"]) == 2
    assert main([*resume, "--budget.samples", "1280"]) == 0
    assert ("from the beginning" in capsys.readouterr().err) == (not options)
    assert main([*start, "--budget.samples", "1280", "--out", "whole"]) == 0
    assert is_same_run(load_run("run"), load_run("whole"))
    assert load_run("run/earlier/1").metrics[-1].samples == 640
    for samples in "1280", "640":
        assert main([*resume, "--budget.samples", samples]) == 0
        assert "already ended" in capsys.readouterr().err
