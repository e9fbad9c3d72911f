"""Real runs whose gradients are padded to the cluster's compute times."""

import functools
import threading
from itertools import islice

import numpy as np
import pytest
import torch

import offbeat
from offbeat.cli import main
from offbeat.cluster import Cluster, Constant, Fault, Lognormal
from offbeat.experiments.config import build, experiment_parser, load_experiment, parse
from offbeat.experiments.experiment import Budget
from offbeat.methods import ADPSGD, SGD, LocalSGD
from offbeat.testing import small_experiment
from tests.support.real_runs import inject_faults_at_the_start
from tests.support.runtime import DelayCounts, DelayInjector

SETTINGS = {
    "problem": offbeat.problems.LeastSquares(),
    "optimizer": functools.partial(torch.optim.SGD, lr=0.01),
}
BATCH = SETTINGS["problem"].batch_size


def lasted(run, rank):
    """Return the duration of each of a worker's gradients, in seconds."""
    rows = run.trace.gradients[run.trace.gradients["node"] == rank]
    return (rows["end_ns"] - rows["start_ns"]) / 1e9


def delays(**settings):
    cluster = Cluster(workers=2, **settings)
    return DelayInjector(
        small_experiment(SGD(), cluster=cluster, budget=Budget(seconds=1), inject=True)
    )


# Real runs


@pytest.mark.slow
def test_real_gradients_take_at_least_the_simulated_time():
    settings = SETTINGS | {
        "cluster": Cluster(workers=2, compute=Lognormal(seconds=0.03, sigma=0.3), slow={1: 2.0}),
        "budget": Budget(samples=BATCH * 60),
        "seed": 3,
    }
    simulated = offbeat.simulate(ADPSGD(), **settings)
    real = offbeat.run(ADPSGD(), inject=True, **settings)
    assert real.error is None
    for rank in range(2):
        times = lasted(real, rank)
        drawn = list(islice(settings["cluster"].compute_times(rank, seed=3), len(times)))
        assert len(times) > 10
        assert (times >= np.array(drawn) - 1e-6).all()
        # A busy machine prolongs some gradients, but not all.
        assert (times / drawn).min() < 1.5
    assert real.seconds > 0.9 * simulated.seconds
    rows = np.sort(real.trace.gradients, order="start_ns")
    assert (rows["start_ns"][1:] < rows["end_ns"][:-1]).any(), "the workers' delays overlap"


@pytest.mark.slow
def test_slow_fault_multiplies_the_injected_time(monkeypatch):
    inject_faults_at_the_start(monkeypatch)
    slow = Fault(kind="slow", rank=0, at=0.0, factor=6.0)
    cluster = Cluster(workers=2, compute=Constant(seconds=0.02), faults=(slow,))
    run = offbeat.run(
        SGD(), cluster=cluster, inject=True, budget=Budget(samples=BATCH * 20), **SETTINGS
    )
    assert lasted(run, 0)[-5:].min() >= 6 * 0.02
    assert lasted(run, 1).min() < 6 * 0.02


def test_gradients_slower_than_the_injected_time_are_reported():
    cluster = Cluster(workers=2, compute=Constant(seconds=1e-6))
    run = offbeat.run(
        LocalSGD(), cluster=cluster, inject=True, budget=Budget(samples=BATCH * 20), **SETTINGS
    )
    assert run.notes == [
        f"worker {rank}: 10 of 10 gradients took longer than the injected compute time"
        for rank in range(2)
    ]


def test_compute_times_are_ignored_without_injection():
    cluster = Cluster(workers=2, compute=Constant(seconds=3600.0))
    run = offbeat.run(LocalSGD(), cluster=cluster, budget=Budget(samples=BATCH * 20), **SETTINGS)
    assert (run.error, run.notes, len(run.trace.gradients)) == (None, [], 20)


def test_end_of_the_run_interrupts_injected_delays():
    cluster = Cluster(workers=2, compute=Constant(seconds=3600.0))
    run = offbeat.run(SGD(), cluster=cluster, inject=True, budget=Budget(seconds=0.2), **SETTINGS)
    assert (run.error, run.stop) == (None, "seconds")
    assert run.seconds < 60


def test_inject_has_no_effect_on_a_simulation():
    settings = SETTINGS | {"cluster": Cluster(workers=2), "budget": Budget(samples=320)}
    experiment = offbeat.Experiment(method=SGD(), inject=True, **settings)
    injected = offbeat.api.simulate_experiment(experiment)
    assert injected.seconds == offbeat.simulate(SGD(), **settings).seconds


# `DelayInjector`


def test_injected_times_match_the_simulated_compute_times():
    drawn = Cluster(workers=2, slow={1: 3.0}).compute_times(1, seed=0)
    mine = delays(slow={1: 3.0})
    for _ in range(300):
        assert mine.injected(1) == round(next(drawn) * 1e9)
    mine.slowdown = 5.0
    assert mine.injected(1) == pytest.approx(5e9 * next(drawn), abs=1)


def test_gradient_slower_than_its_injected_time_is_counted_as_late():
    mine = delays()
    mine.injected(0)
    mine.pad(0, took=2000, injected=1000)
    mine.pad(0, took=500, injected=1000)
    assert mine.delay_counts == {0: DelayCounts(late=1, gradients=2)}


def test_ending_the_injector_interrupts_a_delay_in_progress():
    mine = delays()
    mine.injected(0)
    waiting = threading.Thread(target=mine.pad, args=(0, 0, 3600 * 10**9), daemon=True)
    waiting.start()
    mine.end()
    waiting.join(timeout=30)
    assert not waiting.is_alive()


# The option


@pytest.mark.parametrize(
    ("options", "inject"),
    [
        ([], False),
        (["--inject"], True),
        (["--inject", "--seed", "3"], True),
        (["--inject", "true"], True),
        (["--inject=false"], False),
        (["--inject", "false"], False),
    ],
)
def test_inject_flag_without_a_value_means_true(options, inject):
    parser = experiment_parser("offbeat run")
    assert build(parser, parse(parser, ["--method", "SGD", *options])).inject is inject


def test_injected_run_replays_bitwise_identically(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    argv = ["run", "--method", "AsyncSGD", "--problem", "LeastSquares", "--workers", "2"]
    argv += ["--cluster", "one-straggler", "--inject", "--budget.samples", "320", "--out", "real"]
    assert main(argv) == 0
    loaded = load_experiment(tmp_path / "real" / "experiment.yaml")
    assert (loaded.inject, loaded.cluster.slow) == (True, {0: 4.0})
    assert main(["replay", "real"]) == 0
    assert "bitwise identical" in capsys.readouterr().out
