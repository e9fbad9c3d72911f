"""Simulated seconds come with the time of a gradient that they assume."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.cli import main
from offbeat.cluster import Cluster, Constant, Lognormal, Recorded, Stalling
from offbeat.experiments.description import describe
from offbeat.experiments.parsing.command_options import Arguments
from offbeat.methods import SGD
from offbeat.problems import CSV, Problem, Supervised
from offbeat.runs.setting_text import setup_text
from offbeat.simulator import gradient_time
from offbeat.testing import small_experiment
from offbeat.util.random_state import comparable_random_state


def model():
    return nn.Sequential(nn.Dropout(), nn.Linear(2, 2))


def make() -> Problem:
    data = TensorDataset(torch.linspace(0, 1, 40).view(20, 2), torch.arange(20) % 2)
    loss = nn.CrossEntropyLoss()
    return Supervised(model_factory=model, train=data, test=data, loss_function=loss, batch_size=2)


def simulate(problem, **cluster):
    budget = offbeat.Budget(samples=4)
    return offbeat.simulate(SGD(), problem, cluster=Cluster(workers=1, **cluster), budget=budget)


@pytest.fixture(autouse=True)
def slow_gradients(monkeypatch):
    """Turn the notice on, with a clock on which every gradient takes 250 ms."""
    clock = SimpleNamespace(perf_counter=itertools.count(step=0.25).__next__)
    monkeypatch.setattr(gradient_time, "time", clock)
    monkeypatch.setattr(gradient_time, "_is_due", True)


def test_the_real_time_is_printed_once_and_changes_nothing(capsys):
    problem, state = make(), comparable_random_state()
    first, second = simulate(problem), simulate(problem)
    printed = capsys.readouterr().err
    assert printed.count("Lognormal(seconds=0.25)") == 1
    assert "--" not in printed
    assert "directory" not in printed
    assert comparable_random_state() == state
    assert repr((first.metrics, first.notes)) == repr((second.metrics, second.notes))


def test_a_chosen_time_a_full_batch_or_a_built_in_problem_gets_no_notice(capsys):
    simulate(make(), compute=Constant(seconds=0.5))
    simulate(make(), compute=Lognormal(seconds=0.01))
    gradient_time.note_gradient_time([small_experiment(SGD(), problem=offbeat.problems.Digits())])
    gradient_time.note_gradient_time([small_experiment(SGD(), problem=make(), full_batch=True)])
    assert "per gradient" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (Arguments(options=[("cluster.compute", "Normal(seconds=0.01)")]), True),
        (Arguments([{"cluster": {"compute": {"seconds": 0.01}}}]), True),
        (Arguments([{"cluster": "one-straggler"}], [("cluster.compute.sigma", "1")]), False),
    ],
)
def test_a_call_or_a_file_can_choose_the_time(arguments, expected):
    assert arguments.sets_gradient_time == expected


def test_a_table_of_the_user_is_timed_at_the_batch_size_that_ran(tmp_path, capsys, monkeypatch):
    def call_model(module, inputs):
        sizes.add(len(inputs))
        return module(inputs)

    sizes, budget = set(), offbeat.Budget(samples=28)
    monkeypatch.setattr(gradient_time, "call_model", call_model)
    (path := tmp_path / "table.csv").write_text("x,y\n" + "1,a\n2,b\n" * 20)
    problem = CSV(path=str(path), target="y")
    offbeat.simulate(SGD(), problem, cluster=Cluster(workers=4), budget=budget, directory=tmp_path)
    printed = capsys.readouterr().err
    assert "took 250 ms on this machine (batch size 7)" in printed
    assert "needs a new directory" in printed
    assert sizes == {7}


def test_a_failed_measurement_keeps_the_run(monkeypatch):
    monkeypatch.setattr(gradient_time, "_measure", lambda experiment: 1 / 0)
    assert simulate(make()).error is None


@pytest.mark.parametrize("chosen", ["", "--cluster.compute.seconds 10ms"])
@pytest.mark.parametrize(
    "command",
    [
        "simulate --method SGD",
        "compare SGD --tune none --seeds 0 --jobs 1",
        "sweep --method SGD --over seed=0 --jobs 1",
    ],
)
def test_commands_state_the_time(command, chosen, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("offbeat.cli.commands.compare._write_report", lambda *_: None)
    options = f"{command} {chosen} --problem {__name__}.make --workers 1 --budget.samples 4"
    assert main([*options.split(), "--out", str(tmp_path / "out")]) == 0
    out, err = capsys.readouterr()
    assert err.count("pass --cluster.compute.seconds 0.25") == (not chosen)
    assert ("a new directory" in err) == (not chosen and command.startswith("simulate"))
    assert "10 ms per gradient" in out or command.startswith("sweep")  # Its table has no times.


@pytest.mark.parametrize(
    ("cluster", "swept", "expected"),
    [
        ({}, ["cluster.compute.sigma"], "10 ms per gradient,"),
        ({}, [], "10 ms per gradient (random times),"),
        ({"compute": Constant()}, [], "10 ms per gradient,"),
        ({"compute": Lognormal(sigma=0)}, [], "10 ms per gradient,"),
        ({"compute": Stalling(sigma=0)}, [], "10 ms per gradient (random times),"),
        ({}, ["cluster.compute.seconds"], "random gradient times, 1 Gbit/s"),
        ({"compute": Recorded(seconds=(1, 2))}, [], "1.50 s per gradient,"),
        ({"computes": {0: Constant(seconds=0.05)}}, [], "custom times per gradient (random times)"),
        ({"computes": dict.fromkeys([0, 1], Constant())}, [], "custom times per gradient,"),
    ],
)
def test_captions_state_the_time_of_simulated_runs(cluster, swept, expected):
    run = describe(small_experiment(SGD(), cluster=Cluster(workers=2, **cluster)))
    assert f"workers, {expected}" in setup_text([(run, "simulated")], swept)
    assert "per gradient" not in setup_text([(run, "processes")])
