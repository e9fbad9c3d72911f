"""A simulation that meets its budget's target ends with the model that met it."""

import functools
from dataclasses import replace

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster
from offbeat.cluster import Constant
from offbeat.methods import DPSGD, AllReduceSGD, AsyncSGD, StochasticGradientPush
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.simulation import Simulation
from offbeat.testing.resumption import is_same_run
from offbeat.training.loss_checks import FREE_CHECKS, LossChecks
from tests.support.simulator_checkpoints import Saved, SavingOnce


def simulate(method, *, lr=0.1, seed=0, cluster=None, **target):
    return offbeat.simulate(
        method,
        cluster=cluster or Cluster(workers=4),
        optimizer=functools.partial(torch.optim.SGD, lr=lr),
        budget=Budget(epochs=60, **target),
        seed=seed,
    )


def final_metrics(run):
    return Simulation(run.experiment).setup.evaluation.columns(run.vector)


@pytest.mark.slow
@pytest.mark.parametrize("slow", [{}, {1: 2, 2: 4, 3: 8}])
def test_runs_with_different_delays_end_at_one_training_loss(slow):
    for seed in range(3):
        run = simulate(AsyncSGD(), cluster=Cluster(workers=4, slow=slow), seed=seed, train_loss=0.2)
        assert 0.19 <= run.metrics[-1].train_loss <= 0.2
        assert not run.notes
        assert not replace(run, mode="processes", notes=[]).notes


@pytest.mark.parametrize("method", [AsyncSGD(), AllReduceSGD(), DPSGD(), StochasticGradientPush()])
def test_the_final_model_is_the_one_that_met_the_training_loss(method):
    # With constant times, all workers' gradients are due at one instant.
    run = simulate(method, lr=0.2, cluster=Cluster(workers=4, compute=Constant()), train_loss=1.5)
    assert run.stop == "train_loss"
    assert 0.95 * 1.5 <= run.metrics[-1].train_loss <= 1.5 < run.metrics[-2].train_loss
    assert final_metrics(run)["train_loss"] == run.metrics[-1].train_loss
    assert len(run.metrics) < 5  # Checks add no rows.


def test_the_final_model_is_the_one_that_met_the_accuracy():
    run = simulate(AsyncSGD(), accuracy=0.8)
    assert [row.accuracy >= 0.8 for row in run.metrics].count(True) == 1
    assert final_metrics(run)["accuracy"] == run.metrics[-1].accuracy >= 0.8


def test_a_run_that_jumps_past_the_range_says_where_it_ended():
    problem = offbeat.problems.LeastSquares(condition=1.0)
    run = offbeat.simulate(AllReduceSGD(), problem=problem, budget=Budget(epochs=1))
    budget = Budget(epochs=1, train_loss=0.99 * run.metrics[0].train_loss)
    run = Simulation(replace(run.experiment, budget=budget)).run()
    assert run.metrics[-1].train_loss < 0.95 * budget.train_loss
    assert run.notes[-1].startswith(
        f"the run ended at training loss {run.metrics[-1].train_loss:.4g}, not at its target"
    )
    real_note = replace(run, mode="processes", notes=[]).notes[-1]
    assert f"ended at training loss {run.metrics[-1].train_loss:.4g}" in real_note
    assert real_note.endswith("a real run trains on while it is evaluated")


def test_checks_on_a_plateau_cost_no_more_than_the_gradients():
    checks = LossChecks(target=1.0, cost=10)
    for gradients in range(1, 20_000):
        if gradients >= checks.due:
            checks.record(gradients, gradients, 1.01 + 0.2 * (checks.count % 2))
    assert FREE_CHECKS < checks.count <= FREE_CHECKS + 20_000 / 10 + 1


def test_a_resumed_run_stops_at_the_same_model(tmp_path):
    whole = simulate(AsyncSGD(), train_loss=1.0)
    with pytest.raises(Saved):
        Simulation(whole.experiment).run(SavingOnce(tmp_path, 0.8 * whole.seconds).drive)
    resumed = Simulation(whole.experiment).run(Checkpointing.resuming(tmp_path, 1e9).drive)
    assert is_same_run(resumed, whole)
