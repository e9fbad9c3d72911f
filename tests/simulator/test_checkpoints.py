"""Checkpoints do not change a simulation, and resuming is exact or warns that it is not."""

import errno
import functools
import json
import os
import signal
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from offbeat import Budget, Cluster, load_run, run_sweep, simulate
from offbeat.api import simulate_experiment
from offbeat.cli import main
from offbeat.compression import E3M0
from offbeat.methods import (
    ADPSGD,
    DPSGD,
    AllReduceSGD,
    AsyncSGD,
    BackupSyncSGD,
    FedAvg,
    LocalSGD,
    PowerSGD,
    StreamingDiLoCo,
)
from offbeat.problems import Split, Supervised
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.simulator.checkpoints import checkpointing
from offbeat.simulator.simulation import Simulation
from offbeat.system.interrupts import interrupted_by_sigterm
from offbeat.testing import check_resume
from offbeat.testing.resumption import is_same_run, run_with_resumptions
from offbeat.training.checkpoint import CheckpointError, checkpoints
from tests.support.commands import Command
from tests.support.simulator_checkpoints import FAULTS, TIMED, UNEVEN, tiny

DATA = Split(torch.randn(96, 6, generator=torch.Generator().manual_seed(0)), torch.arange(96) % 3)


def network(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), *middle, nn.ReLU(), nn.Linear(9, 3))


def problem(model=network, **settings):
    loss = nn.functional.cross_entropy
    return Supervised(
        model_factory=model, train=DATA, test=DATA, loss_function=loss, batch_size=4, **settings
    )


RANDOM = problem(
    lambda: network(nn.BatchNorm1d(9), nn.Dropout()),
    augment=lambda inputs, targets: (inputs + torch.randn_like(inputs), targets),
)


class Langevin(torch.optim.SGD):
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = parameter.grad + torch.randn_like(parameter)
        super().step()


@pytest.mark.slow
@pytest.mark.parametrize(
    "experiment",
    {
        "dropout, batch norm, augmentation and delay": tiny(
            AsyncSGD(), problem=RANDOM, delay=2, delay_std=1.0
        ),
        "thread pool": tiny(ADPSGD(), problem=RANDOM, evaluator="pool"),
        "vmap with cancelled gradients": tiny(BackupSyncSGD(), problem=problem(), evaluator="vmap"),
        "timed messages": tiny(DPSGD(), cluster=TIMED),
        "timed collectives": tiny(PowerSGD(), problem=problem(), cluster=TIMED),
        "elastic": tiny(
            AllReduceSGD(min_workers=2), cluster=replace(UNEVEN, faults=FAULTS, latency=1e-3)
        ),
        "reductions always in flight": tiny(
            StreamingDiLoCo(fragments=4, overlap=3, local_steps=4, compressor=E3M0()),
            cluster=Cluster(workers=4, bandwidth=2e4),
            steps=20,
        ),
        "global generator and time limit": tiny(
            ADPSGD(), optimizer=functools.partial(Langevin, lr=0.01), budget=Budget(seconds=0.2)
        ),
    }.items(),
    ids=lambda item: item[0],
)
def test_a_resumed_run_equals_one_without_checkpoints(experiment):
    make = functools.partial(Simulation, experiment[1])
    expected = make().run()
    run, resumptions = run_with_resumptions(make, Simulation.run, expected.seconds / 5)
    assert expected.error is None
    assert len(resumptions) >= 2
    assert is_same_run(run, expected)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "delay"), [(LocalSGD(local_steps=2), 0), (AsyncSGD(), 1)])
def test_replicas_resume_after_one_has_diverged(method, delay):
    group = [tiny(method, lr=lr, delay=delay, evaluator="auto") for lr in (0.05, 1e200, 0.01)]
    make = functools.partial(ReplicaSimulation, group)
    expected = make().run_all()
    runs, resumptions = run_with_resumptions(make, ReplicaSimulation.run_all, 0.04)
    assert [run.stop for run in expected] == ["samples", "error", "samples"]
    assert len(resumptions) >= 2
    assert all(map(is_same_run, runs, expected))


# Run directories

EXPERIMENT = tiny(AsyncSGD(), cluster=Cluster(workers=2), workers=2, evaluate_every=32)


class Killed(BaseException):
    pass


@pytest.fixture
def killed(tmp_path, monkeypatch):
    """The directory of a run that was killed after its third evaluation."""

    def kill(row):
        if row.samples >= 64:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(checkpointing.Checkpointing, "_now", lambda _, s: s.clock.now / 1e9)
        with pytest.raises(Killed):
            simulate_experiment(EXPERIMENT, kill, tmp_path, checkpoint=0.01)
    return tmp_path


def resumed(directory, experiment=EXPERIMENT):
    return simulate_experiment(experiment, directory=directory, checkpoint=1e3, resume=True)


def test_a_full_disk_is_reported_once_and_does_not_change_the_run(tmp_path, monkeypatch, capsys):
    attempts = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    monkeypatch.setattr(checkpointing, "save_checkpoint", attempts)
    monkeypatch.setattr(checkpointing.Checkpointing, "_now", lambda _, s: s.clock.now / 1e9)
    run = simulate_experiment(EXPERIMENT, directory=tmp_path, checkpoint=0.01)
    assert attempts.call_count > 1
    assert capsys.readouterr().err.count("No space left on device; training continues") == 1
    assert is_same_run(run, Simulation(EXPERIMENT).run())


def test_a_run_advances_although_a_checkpoint_is_always_due(tmp_path):
    # Idle clients need no step to be saved.
    method = FedAvg(local_steps=2, fraction=0.5)
    experiment = tiny(method, steps=2)
    run = simulate_experiment(experiment, directory=tmp_path, checkpoint=1e-9)
    assert is_same_run(run, Simulation(experiment).run())


def test_killed_run_keeps_its_metrics_and_resumes_only_with_the_same_settings(killed):
    assert len((killed / "metrics.csv").read_text().splitlines()) == 1 + 3
    with pytest.raises(ValueError, match="offbeat simulate --resume"):
        load_run(killed)
    with pytest.raises(ValueError, match="pass resume=True"):
        simulate_experiment(EXPERIMENT, directory=killed, checkpoint=1)
    shorter = replace(EXPERIMENT, budget=Budget(samples=96))
    with pytest.raises(CheckpointError, match=r"budget\.samples is 112 in the checkpoint and 96"):
        resumed(killed, shorter)
    assert main(["run", "--resume", str(killed)]) == 2
    expected = Simulation(EXPERIMENT).run()
    assert is_same_run(resumed(killed), expected)
    assert not (killed / "checkpoints").exists()
    assert is_same_run(resumed(killed), expected)  # The run is finished, so it is loaded.
    with pytest.raises(CheckpointError, match="in the saved run and 96"):
        resumed(killed, shorter)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["simulator.safetensors", "../history"])
def test_a_damaged_checkpoint_falls_back_to_the_one_before(killed, file):
    path = killed / "checkpoints" / str(checkpoints(killed)[-1]) / file
    path.write_bytes(path.read_bytes()[:-1])
    run = resumed(killed)
    assert "using the previous checkpoint" in run.notes[0]
    assert is_same_run(run, Simulation(EXPERIMENT).run())


def test_a_checkpoint_resumes_after_git_has_converted_its_line_endings(killed):
    for path in (*killed.rglob("*.yaml"), *killed.rglob("*.json")):
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    assert resumed(killed).notes == []


def test_another_torch_version_resumes_with_a_notice(killed, monkeypatch, capsys):
    other = checkpointing.versions() | {"torch": "9.9"}
    monkeypatch.setattr(checkpointing, "versions", lambda: other)
    [note] = resumed(killed).notes
    assert f"torch {torch.__version__} (now 9.9)" in note
    assert note in capsys.readouterr().err


def test_checkpoints_append_only_new_rows_to_the_history(killed):
    def history_bytes(samples):
        summary = killed / "checkpoints" / str(samples) / "checkpoint.json"
        return json.loads(summary.read_text())["history"][0]

    before, after = map(history_bytes, checkpoints(killed))
    assert 0 < after - before < before / 2


def test_resume_is_refused_after_the_training_data_changes(tmp_path):
    data = Split(DATA.inputs.clone(), DATA.targets)
    experiment = replace(EXPERIMENT, problem=replace(problem(), train=data))

    def interrupt(row):
        if row.samples == 32:
            signal.raise_signal(signal.SIGTERM)

    with interrupted_by_sigterm(), pytest.raises(KeyboardInterrupt) as caught:
        simulate_experiment(experiment, interrupt, tmp_path, checkpoint=1e3)
    run = caught.value.run
    assert run.stop == "interrupted"
    assert checkpoints(tmp_path)[-1] == run.metrics[-1].samples > 32
    edited = replace(problem(), train=Split(DATA.inputs + 1, DATA.targets))
    with pytest.raises(CheckpointError, match=r"problem"):
        resumed(tmp_path, replace(experiment, problem=edited))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"checkpoint": 1}, "need a run directory"),
        ({"checkpoint": 0, "directory": "unused"}, "must be positive"),
        ({"resume": "runs/a"}, "pass resume=True and directory='runs/a'"),
    ],
)
def test_invalid_checkpoint_arguments_are_rejected(arguments, message):
    with pytest.raises(ValueError, match=message):
        simulate(AsyncSGD(), **arguments)


# Methods that cannot be saved


@dataclass
class Held:
    value: Any = field(default_factory=threading.Lock)


@dataclass(frozen=True, kw_only=True)
class Locking(AllReduceSGD):
    async def step(self, node):
        node.state(Held)
        await super().step(node)


@dataclass(frozen=True, kw_only=True)
class Looping(AllReduceSGD):
    def roles(self, node):
        async def loop():
            while True:
                await self.step(node)

        return {"worker": loop()}


@dataclass
class Count:
    rounds: int = 0


@dataclass(frozen=True, kw_only=True)
class CountingEarly(ADPSGD):
    async def answer(self, node):
        node.state(Count).rounds += 1
        await super().answer(node)


@pytest.mark.parametrize(
    ("experiment", "reason"),
    [
        (tiny(Locking()), "states.0.value: _thread.lock cannot be encoded"),
        (tiny(Looping()), "its role 'worker' runs its own loop"),
    ],
    ids=["state", "loop"],
)
def test_an_unsavable_run_is_refused_at_the_start_but_runs_in_a_grid(
    experiment, reason, tmp_path, capsys
):
    rows = []
    with pytest.raises(CheckpointError, match=reason):
        simulate_experiment(experiment, rows.append, tmp_path, checkpoint=1e3)
    assert len(rows) == 1
    assert not list(tmp_path.iterdir())
    run = checkpointing.with_checkpoints(Simulation(experiment).run, tmp_path)
    assert is_same_run(run, Simulation(experiment).run())
    assert "it runs without checkpoints" in capsys.readouterr().err


def test_resume_check_detects_a_role_that_changes_state_before_it_waits():
    with pytest.raises(AssertionError, match="did not reproduce its saved state"):
        check_resume(CountingEarly())


# Signals


def test_a_grid_saves_its_cells_on_sigterm_and_resumes_them(tmp_path, monkeypatch):
    experiment = replace(EXPERIMENT, evaluator="auto")
    over = {"optimizer.lr": [0.05, 0.01]}
    run_sweep(experiment, over=over, directory=tmp_path / "whole")
    monkeypatch.setattr(checkpointing, "SHORT", 0.0)
    evaluated, evaluate = [], ReplicaSimulation._evaluate

    def terminated_once(self, *arguments, **keywords):
        evaluated.append(self.computed)
        if len(evaluated) == 2:
            signal.raise_signal(signal.SIGTERM)
        evaluate(self, *arguments, **keywords)

    monkeypatch.setattr(ReplicaSimulation, "_evaluate", terminated_once)
    with interrupted_by_sigterm(), pytest.raises(KeyboardInterrupt):
        run_sweep(experiment, over=over, directory=tmp_path / "stopped")
    run_sweep(experiment, over=over, directory=tmp_path / "stopped")
    assert evaluated.count(0) == 1
    whole, stopped = (sorted((tmp_path / name).glob("cells/*")) for name in ("whole", "stopped"))
    assert len(whole) == len(stopped) == 2
    assert all(map(is_same_run, map(load_run, whole), map(load_run, stopped)))


SIGNALLING = """
import itertools, os
import torch
from offbeat.problems import Split, Supervised

batch_cache = itertools.count()

def augment(inputs, targets):
    if next(batch_cache) == 60 and "SEND_SIGNAL" in os.environ:
        os.kill(os.getpid(), int(os.environ["SEND_SIGNAL"]))
    return inputs, targets

def make() -> Supervised:
    data = Split(torch.eye(32), torch.arange(32) % 2)
    return Supervised(
        model_factory=lambda: torch.nn.Linear(32, 2), train=data, test=data, batch_size=4,
        loss_function=torch.nn.functional.cross_entropy, augment=augment,
    )
"""


@pytest.mark.slow
def test_the_command_resumes_after_sigkill_and_sigterm(tmp_path, monkeypatch, capsys):
    def ended_by(number, *arguments):
        environment = os.environ | {"SEND_SIGNAL": str(int(number))}
        return Command(*arguments, env=environment).finish()

    monkeypatch.chdir(tmp_path)
    Path("signalling.py").write_text(SIGNALLING)
    start = "simulate --method AsyncSGD --workers 2 --problem signalling.py:make --delay 1"
    start = [*start.split(), "--optimizer.lr", "0.01", "--budget.samples", "600"]
    resume = ["simulate", "--resume", "run"]
    code, _, errors = ended_by(signal.SIGKILL, *start, "--checkpoint", "1000", "--out", "run")
    assert code == -signal.SIGKILL, errors
    code, _, errors = ended_by(signal.SIGTERM, *resume)
    assert code == 130
    assert errors.endswith("resume this run with `offbeat simulate --resume run`\n")
    assert len(checkpoints(Path("run"))) == 2
    assert main([*start, "--out", "run"]) == 2
    assert "continue its run with --resume run" in capsys.readouterr().err
    assert main(resume) == main([*start, "--out", "whole"]) == 0
    assert is_same_run(load_run("run"), load_run("whole"))
    assert main(resume) == 0
    assert "already ended" in capsys.readouterr().err
    assert main([*resume, "--budget.samples", "100"]) == 2


def test_resuming_a_run_object_names_the_recipes():
    run = simulate(AsyncSGD(), budget=Budget(samples=32))
    with pytest.raises(ValueError, match=r"for longer, .*in stages.*from saved weights"):
        simulate(AsyncSGD(), resume=run)  # pyright: ignore[reportArgumentType]
