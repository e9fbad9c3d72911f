"""Evaluations, loss checks and batch norm estimates adapt to the cost of the user's model."""

import math
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import Budget, Cluster, Experiment
from offbeat.methods import SGD
from offbeat.migrations.format import Format
from offbeat.problems import LeastSquares, Split, Supervised
from offbeat.simulator import evaluation_schedule
from offbeat.simulator.checkpoints import Checkpointing, schema
from offbeat.simulator.simulation import Simulation
from offbeat.testing.resumption import is_same_run
from offbeat.training import evaluation
from offbeat.training.forward_cost import ELEMENT_WORK, ForwardCost
from offbeat.training.loss_checks import MAX_DIPS, CostlyLossChecks, LossChecks
from tests.support.simulator_checkpoints import Saved, SavingOnce

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
TRAIN, TEST = (Split(part, part[:, :3].argmax(1)) for part in X.split(48))
COST = 48 + 16 + 16  # Batch norm, the test split and the training sample.


def network():
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))


def experiment(model=network, **changes):
    problem = Supervised(
        model_factory=model,
        train=TRAIN,
        validation=TEST,
        test=TEST,
        loss_function=F.cross_entropy,
        batch_size=12,
    )
    settings = {"problem": problem, "budget": Budget(samples=360)} | changes
    optimizer = partial(torch.optim.SGD, lr=0.1)
    return Experiment(method=SGD(), cluster=Cluster(workers=1), optimizer=optimizer, **settings)


def resumed(begun, continued, directory):
    with pytest.raises(Saved):
        Simulation(begun).run(SavingOnce(directory, 0.1).drive)
    return Simulation(continued).run(Checkpointing.resuming(directory, 1e9).drive)


@pytest.fixture
def costly(monkeypatch):
    for name in ("LIMITS", "FREQUENT_LIMITS"):
        limits = getattr(evaluation_schedule, name)._replace(small_work=0)
        monkeypatch.setattr(evaluation_schedule, name, limits)
    monkeypatch.setattr("offbeat.training.loss_checks.CHEAP_WORK", 0)
    monkeypatch.setattr(evaluation, "SMALL_ACTIVATION_BYTES", 0)


@pytest.mark.parametrize(
    "budget",
    [Budget(samples=360), Budget(samples=96), Budget(seconds=0.3)],
)
def test_a_costly_model_is_evaluated_less_often(costly, budget):
    run = Simulation(experiment(budget=budget, evaluate_train=40)).run()
    assert 6 <= len(run.metrics) <= max(6, run.metrics[-1].samples / (COST + 24))
    (note,) = run.notes
    assert f"only {len(run.metrics)} points" in note
    assert "set evaluate_every" in note


@pytest.mark.parametrize(("samples", "points"), [(360, 6), (960, 11), (3600, 31)])
def test_a_run_evaluates_at_most_as_many_samples_as_it_trains_on(costly, samples, points):
    assert len(Simulation(experiment(budget=Budget(samples=samples))).run().metrics) == points


def test_a_checkpoint_of_an_earlier_format_keeps_its_schedule(costly, tmp_path, monkeypatch):
    def earlier():
        simulation = Simulation(experiment())
        simulation._evaluations.is_frequent = True
        return simulation

    with monkeypatch.context() as patch:
        patch.setattr("offbeat.training.checkpoint.SIMULATOR", Format(version=7))
        patch.delitem(schema.FIELDS[Simulation], "evaluates_frequently")
        with pytest.raises(Saved):
            earlier().run(SavingOnce(tmp_path, 0.1).drive)
    run = Simulation(experiment()).run(Checkpointing.resuming(tmp_path, 1e9).drive)
    assert len(run.metrics) == 12
    whole = earlier().run()
    assert is_same_run(run, whole)


def test_a_short_time_limit_says_that_the_curve_has_few_points():
    short = replace(experiment(budget=Budget(seconds=0.1)), cluster=Cluster(workers=4))
    assert any("few steps within its time limit" in note for note in Simulation(short).run().notes)


@pytest.mark.parametrize(
    "kept",
    [
        experiment(evaluate_every=12),
        experiment(budget=Budget(samples=360, accuracy=2)),
        experiment().with_all_evaluations(),
        experiment(problem=LeastSquares(batch_size=12)),
    ],
)
def test_runs_that_need_every_evaluation_keep_them(costly, kept):
    run = Simulation(kept).run()
    assert len(run.metrics) == 31


def test_a_small_model_keeps_every_evaluation():
    run = Simulation(experiment()).run()
    assert (len(run.metrics), run.notes) == (31, [])


def test_convolutions_count_once_per_position():
    images = Split(torch.ones(4, 2, 7, 7), torch.ones(4))
    cost = ForwardCost(nn.Conv2d(2, 8, 3), images, 4)
    assert (cost.work, cost.largest_bytes) == (8 * 25 * (18 + ELEMENT_WORK), 8 * 25 * 4)


def test_a_run_that_stops_early_has_a_curve_and_resumes(costly, tmp_path):
    stopping = experiment(budget=Budget(epochs=1000, train_loss=0.45))
    run = Simulation(stopping).run()
    assert [row.samples for row in run.metrics[:4]] == [0, 84, 168, 336]
    assert 0.95 * 0.45 <= run.metrics[-1].train_loss <= 0.45
    assert is_same_run(resumed(stopping, stopping, tmp_path), run)


@pytest.mark.parametrize("curve", [lambda t: t**-0.5, lambda t: 1e4 * math.exp(-t / 50)])
def test_costly_checks_are_fewer_and_stop_in_the_range(curve):
    cheap, costly = LossChecks(0.05, cost=8), CostlyLossChecks(0.05, cost=8)
    for checks in (cheap, costly):
        end = next(t for t in range(1, 999) if t >= checks.due and checks.record(t, t, curve(t)))
        assert 0.95 * 0.05 <= curve(end) <= 0.05
    assert costly.count < 0.7 * cheap.count


def test_costly_checks_come_sooner_after_a_jump_of_the_loss():
    calm, jumpy = CostlyLossChecks(1.0, cost=8), CostlyLossChecks(1.0, cost=8)
    for checks, second in (calm, 1.5), (jumpy, 3.0):
        checks.record(100, 1, 1.5)
        checks.record(116, 2, second)
    assert (round(calm.due), round(jumpy.due)) == (135, 120)


@pytest.mark.parametrize(
    "losses", [[1.2, 1.1, 0.8], [1.1, 1.2, 0.8, 1.1, 0.97], [1.1, 1.2, *[0.8] * (MAX_DIPS + 1)]]
)
def test_only_a_noisy_loss_may_return_to_the_range(losses):
    checks = CostlyLossChecks(1.0, cost=8)
    stops = [checks.record(t, t, loss) for t, loss in enumerate(losses, 1)]
    assert stops.index(True) == len(losses) - 1


def test_large_activations_make_batch_norm_batches_smaller(request):
    def batches():
        setup = Simulation(experiment()).setup
        return setup.buffers(setup.initial)["0.num_batches_tracked"]

    assert batches() == 1
    request.getfixturevalue("costly")
    assert batches() == 3


def test_a_loss_check_equals_the_column_if_the_model_draws_noise():
    class Sampling(nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs + torch.randn_like(inputs))

    setup = Simulation(experiment(partial(Sampling, 4, 3))).setup
    column = setup.evaluation.columns(setup.initial)["train_loss"]
    assert setup.evaluation.train_loss(setup.initial) == column


def test_plain_refuses_another_backend_and_a_device_becomes_its_name():
    plain = experiment(plain=True, device=torch.device("cpu"))
    assert plain.device == "cpu"
    with pytest.raises(ValueError, match="evaluator is vmap; remove one"):
        replace(plain, evaluator="vmap")


def test_a_biased_rough_loss_is_corrected_and_only_the_exact_one_ends_a_run():
    checks, computed = CostlyLossChecks(1.0, cost=8), []

    def check(exact):
        return checks.loss(1.15 * exact, lambda: computed.append(exact) or exact)

    found = [check(exact) for exact in (2.0, 1.08, 1.06, 1.04, 1.02, 0.99)]
    assert found == pytest.approx([2.3, 1.08, 1.06, 1.04, 1.02, 0.99])
    assert computed == [1.08, 1.02, 0.99]


@pytest.fixture
def rough(monkeypatch):
    """Return an experiment with rough checks, on data that is sorted by class."""
    monkeypatch.setattr("offbeat.training.loss_checks.CHEAP_WORK", 0)
    inputs = torch.randn(1200, 4, generator=torch.Generator().manual_seed(0))
    labels, order = inputs[:, :3].argmax(1).sort()
    data = Split(inputs[order], labels)
    base = experiment(lambda: nn.Sequential(nn.Dropout(0.1), network()))
    problem = replace(base.problem, train=data, test=data)
    return replace(base, problem=problem, budget=Budget(epochs=3, train_loss=0.4))


def test_a_batch_norm_model_stops_in_range_with_few_exact_checks(rough, monkeypatch):
    exact, calls = evaluation.Evaluation.train_loss, []

    def counted(self, vector):
        calls.append(self.rough_train_loss(vector) / (loss := exact(self, vector)))
        return loss

    monkeypatch.setattr(evaluation.Evaluation, "train_loss", counted)
    run = (simulated := Simulation(rough)).run()
    assert 0.95 * 0.4 <= run.metrics[-1].train_loss <= 0.4
    assert calls == pytest.approx([1] * len(calls), abs=0.05)
    assert 0 < len(calls) < simulated._evaluations._loss_checks.count / 2


def test_rough_checks_resume_from_a_checkpoint(rough, tmp_path):
    assert is_same_run(resumed(rough, rough, tmp_path), Simulation(rough).run())
