"""Staleness and notes describe what the method did."""

from functools import partial

import pytest
import torch

from offbeat.cli.output import summary_lines
from offbeat.methods import ADPSGD, SGD, AllReduceSGD, AsyncSGD, Hogwild, LocalSGD
from offbeat.optim import Delayed, NormalDelay
from offbeat.problems import Digits, Dirichlet
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.report.html.summary import runs_view
from offbeat.results.reading.rankings import rankings
from offbeat.runs.curves import not_recorded
from offbeat.testing import simulated, small_experiment
from offbeat.training.experiment_setup import ExperimentSetup


def test_only_a_missing_accuracy_advises_flat_labels():
    assert "(N, 1), flatten" in str(not_recorded("accuracy", ["loss"]))
    assert str(not_recorded("train_loss", ["loss"])).endswith("choose from loss")
    assert str(not_recorded("f1", ["loss"])).endswith("offbeat.analyze(..., metrics=...)")


def test_staleness_includes_the_delay():
    def staleness(**settings):
        return simulated(small_experiment(AsyncSGD(), steps=5, lr=0.01, **settings)).staleness

    assert (staleness(delay=3) - staleness()).tolist() == [3] * 20
    group = [small_experiment(SGD(), workers=1, steps=5, lr=lr, delay=3) for lr in (0.01, 0.02)]
    for run in ReplicaSimulation(group, lambda *_: False).run_all():
        assert run.staleness.tolist() == [3] * 5


def test_staleness_matches_the_random_delay_of_each_gradient():
    run = simulated(small_experiment(SGD(), workers=1, steps=20, lr=0.01, delay=4, delay_std=3.0))
    marks = torch.zeros(60, requires_grad=True)
    optimizer = Delayed(torch.optim.SGD([marks], lr=1.0), NormalDelay(mean=4, std=3.0))
    waited = torch.zeros(60)
    for step, gradient in enumerate(torch.eye(60)):
        marks.grad = gradient
        optimizer.step()
        waited[: step + 1] += marks[: step + 1] == 0
    assert run.staleness.tolist() == waited[:20].tolist()


@pytest.mark.parametrize(("alpha", "count"), [(0.05, 1), (100.0, 0)])
def test_very_unequal_shards_are_noted_once(alpha, count):
    of = partial(small_experiment, LocalSGD(), workers=8, problem=Digits())
    notes = ExperimentSetup(of(partition=Dirichlet(alpha=alpha))).notes
    assert sum("samples count equally" in note for note in notes) == count


@pytest.mark.parametrize(
    ("method", "workers", "absent"),
    [
        (AllReduceSGD(), 4, set()),
        (ADPSGD(), 4, set()),
        (LocalSGD(), 4, {"staleness"}),
        (Hogwild(), 4, {"consensus"}),
        (SGD(), 1, {"consensus"}),
    ],
)
def test_tables_omit_staleness_and_consensus_where_they_are_always_zero(method, workers, absent):
    run = simulated(small_experiment(method, workers=workers, steps=20))
    lines, columns = dict(summary_lines(run)), runs_view(rankings(run)[0])["columns"]
    assert {"staleness", "consensus"} - lines.keys() == absent
    assert {"staleness", "consensus"} - {title.split()[0] for title, _ in columns} == absent


def test_busy_fraction_never_exceeds_one():
    for steps in range(20, 30):
        assert simulated(small_experiment(SGD(), workers=1, steps=steps)).busy.max() <= 1


@pytest.mark.parametrize("delay", [4, 5])
def test_a_delay_that_outlasts_the_run_is_noted(delay):
    run = simulated(small_experiment(SGD(), workers=1, steps=5, lr=0.01, delay=delay))
    is_noted = any(note.startswith("no gradient was applied") for note in run.notes)
    assert is_noted == (run.metrics[-1].distance_from_start == 0) == (delay == 5)
