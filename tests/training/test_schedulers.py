"""`TorchSchedule` gives the learning rates of PyTorch's schedulers in a plain loop."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr

import offbeat
from offbeat import Budget, Cluster
from offbeat.api import run_experiment, simulate_experiment
from offbeat.cli import main
from offbeat.experiments.config import load_experiment
from offbeat.methods import AllReduceSGD, AsyncSGD, FedAvg, LocalSGD
from offbeat.schedule import Cosine, Steps, TorchSchedule
from offbeat.simulator.simulation import Simulation
from offbeat.testing import simulated, small_experiment
from offbeat.testing.resumption import is_same_run, run_with_resumptions
from offbeat.training.experiment_setup import ExperimentSetup

STEPS, STEPS_PER_EPOCH = 24, 4  # With four workers.


def halving(step):
    return 0.5**step


def sequential(optimizer, warmup=2):
    parts = [lr.LinearLR(optimizer, total_iters=warmup), lr.ExponentialLR(optimizer, 0.8)]
    return lr.SequentialLR(optimizer, parts, [warmup])


def chained(optimizer):
    return lr.ChainedScheduler([lr.ConstantLR(optimizer), lr.ExponentialLR(optimizer, 0.8)])


COSINE = partial(lr.CosineAnnealingLR, T_max=4, eta_min=0.001)
FACTORIES = {
    "LambdaLR": partial(lr.LambdaLR, lr_lambda=halving),
    "MultiplicativeLR": partial(lr.MultiplicativeLR, lr_lambda=lambda step: 0.9),
    "StepLR": partial(lr.StepLR, step_size=2, gamma=0.5),
    "MultiStepLR": partial(lr.MultiStepLR, milestones=[2, 3]),
    "ConstantLR": lr.ConstantLR,
    "LinearLR": lr.LinearLR,
    "ExponentialLR": partial(lr.ExponentialLR, gamma=0.9),
    "PolynomialLR": partial(lr.PolynomialLR, power=2),
    "CosineAnnealingLR": COSINE,
    "CosineAnnealingWarmRestarts": partial(lr.CosineAnnealingWarmRestarts, T_0=2, T_mult=2),
    "CyclicLR": partial(
        lr.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=2, cycle_momentum=False
    ),
    "OneCycleLR": partial(lr.OneCycleLR, max_lr=0.1, total_steps=STEPS, cycle_momentum=False),
    "SequentialLR": sequential,
    "ChainedScheduler": chained,
}


def scheduled(factory, every="epoch", method=None, **settings):
    schedule = TorchSchedule(factory, every=every)
    settings.setdefault("evaluate_every", 1000)
    return small_experiment(method or AllReduceSGD(), steps=STEPS, schedule=schedule, **settings)


def plain_loop(experiment):
    """Return the parameters of a data-parallel loop on the experiment's minibatches."""
    problem, schedule = experiment.problem, experiment.schedule
    model, batches = problem.model(), ExperimentSetup(experiment).batches
    optimizer = experiment.optimizer(model.parameters())
    scheduler = schedule.factory(optimizer)
    for step in range(STEPS):
        inputs, targets = problem.data().train.batch(torch.cat([b.indices(step) for b in batches]))
        optimizer.zero_grad()
        problem.loss(model(inputs), targets).backward()
        optimizer.step()
        if schedule.every == "step" or (step + 1) % STEPS_PER_EPOCH == 0:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters())


def groups(parameters):
    first, *rest = parameters
    return torch.optim.Adam([{"params": [first], "lr": 0.01}, {"params": rest}], lr=0.1)


def test_every_scheduler_of_pytorch_is_covered():
    assert {*lr.__all__} - FACTORIES.keys() == {"LRScheduler", "ReduceLROnPlateau"}


@pytest.mark.parametrize("name", FACTORIES)
def test_each_scheduler_trains_as_in_a_plain_loop(name):
    for experiment in (
        scheduled(FACTORIES[name], "epoch", momentum=0.9),
        scheduled(FACTORIES[name], "step", optimizer=partial(torch.optim.Adam, lr=0.03)),
    ):
        torch.testing.assert_close(simulated(experiment).vector, plain_loop(experiment))


def test_parameter_groups_keep_their_ratio_and_the_first_is_tracked():
    experiment = scheduled(FACTORIES["StepLR"], optimizer=groups, track=["lr"], evaluate_every=64)
    run = simulated(experiment)
    torch.testing.assert_close(run.vector, plain_loop(experiment))
    expected = [0.01 * 0.5 ** (epoch // 2) for epoch in range(7)]
    assert [row["learning_rate"] for row in run.metrics] == pytest.approx(expected)


@pytest.mark.parametrize("method", [AsyncSGD(), LocalSGD(local_steps=3)], ids=repr)
def test_other_methods_follow_the_samples_also_through_a_checkpoint(method):
    experiment = scheduled(FACTORIES["MultiStepLR"], method=method)
    run, built_in = simulated(experiment), replace(experiment, schedule=Steps(epochs=(2, 3)))
    torch.testing.assert_close(run.vector, simulated(built_in).vector)
    make = partial(Simulation, experiment)
    resumed, resumptions = run_with_resumptions(make, Simulation.run, every=0.1)
    assert resumptions
    assert is_same_run(resumed, run)


@pytest.mark.slow
def test_a_real_run_equals_a_plain_loop_and_replays(tmp_path):
    experiment = scheduled(COSINE, "step", workers=2, problem=offbeat.problems.LeastSquares())
    run = run_experiment(experiment, directory=tmp_path)
    torch.testing.assert_close(run.vector, plain_loop(experiment))
    assert torch.equal(offbeat.replay(tmp_path).vector, run.vector)


def test_the_last_rate_stays_beyond_total_steps_and_a_time_budget_needs_no_length():
    short = partial(FACTORIES["OneCycleLR"], total_steps=10, anneal_strategy="linear")
    last = simulated(scheduled(short, "step", track=["lr"], budget=Budget(seconds=0.3))).metrics[-1]
    assert last.samples > 12 * 16
    assert last["learning_rate"] == pytest.approx(0.1 / 25 / 1e4)


def test_a_run_that_ends_well_before_total_steps_gets_a_note():
    for steps, count in ((STEPS, 0), (4 * STEPS, 1)):
        run = simulated(scheduled(partial(FACTORIES["OneCycleLR"], total_steps=steps), "step"))
        notes = [note for note in run.notes if "total_steps" in note]
        assert len(notes) == count
        assert all("after 25% of" in note for note in notes)


@pytest.mark.parametrize(
    ("factory", "optimizer", "message"),
    [
        (lr.ReduceLROnPlateau, torch.optim.SGD, "needs a metric.*use MultiStepLR"),
        (partial(lr.OneCycleLR, max_lr=1, total_steps=9), torch.optim.SGD, "cycle_momentum=False"),
        (partial(lr.CyclicLR, base_lr=0.1, max_lr=1), torch.optim.Adam, "changes betas"),
        (partial(lr.CyclicLR, base_lr=0.1, max_lr=1), torch.optim.Adagrad, "cycle_momentum=False"),
        (COSINE, groups, "all parameter groups share the factor.*eta_min"),
        (lambda optimizer: None, torch.optim.SGD, "must return an LRScheduler, got NoneType"),
    ],
)
def test_what_a_factor_cannot_express_is_refused_before_training(factory, optimizer, message):
    with pytest.raises(ValueError, match=message):
        ExperimentSetup(scheduled(factory, optimizer=optimizer))


def test_a_bare_scheduler_gets_the_call_to_make(capsys):
    instance = COSINE(torch.optim.SGD([torch.zeros(1)]))
    for schedule in (COSINE, lr.LinearLR, instance):
        with pytest.raises(ValueError, match=r'TorchSchedule\(partial\(.*every="epoch"\)'):
            offbeat.simulate(AsyncSGD(), schedule=schedule)
    with pytest.raises(ValueError, match="factory is an instance of CosineAnnealingLR"):
        TorchSchedule(instance, every="epoch")
    with pytest.raises(ValueError, match="every is 'batch'; choose epoch or step"):
        TorchSchedule(COSINE, every="batch")
    assert main(["simulate", "--method", "SGD", "--schedule", "StepLR"]) == 2
    assert "TorchSchedule(factory=StepLR(" in capsys.readouterr().err


@pytest.mark.parametrize(
    "factory", [COSINE, lr.LinearLR, FACTORIES["LambdaLR"], chained, partial(sequential, warmup=3)]
)
def test_a_saved_run_has_its_schedule(factory, tmp_path):
    experiment = scheduled(factory, problem=offbeat.problems.LeastSquares(samples=80))
    run = simulate_experiment(experiment, directory=tmp_path, resume=True)
    loaded = load_experiment(tmp_path / "experiment.yaml")
    assert torch.equal(simulated(loaded).vector, run.vector)
    assert torch.equal(
        simulate_experiment(loaded, directory=tmp_path, resume=True).vector, run.vector
    )


def test_sweeps_and_comparisons_give_each_rate_and_setting_its_own_factors(tmp_path):
    experiment = scheduled(COSINE, evaluator="auto")
    over = {"schedule.factory.T_max": [2, 6], "optimizer.lr": [0.01, 0.1]}
    for run in offbeat.run_sweep(experiment, over=over, directory=tmp_path).runs:
        torch.testing.assert_close(run.vector, plain_loop(run.experiment))
    with pytest.raises(ValueError, match=r"did you mean factory\.T_max"):
        offbeat.run_sweep(experiment, over={"schedule.T_max": [2]})
    del over["optimizer.lr"]
    compare = partial(offbeat.compare_methods, [AllReduceSGD()], experiment, rates=[0.1], seeds=[0])
    assert [row[1] for row in compare(varying=over).table().rows] == ["2", "6"]


@pytest.mark.slow
def test_the_command_line_sweeps_a_schedulers_setting(tmp_path):
    schedule = "TorchSchedule(factory=CosineAnnealingLR(T_max=1), every=step)"
    line = "sweep --method SGD --workers 1 --budget.samples 64 --track lr --jobs 1 --over"
    options = ["schedule.factory.T_max=4,8", "--schedule", schedule, "--out", str(tmp_path)]
    assert main([*line.split(), *options]) == 0
    rates = [
        offbeat.load_run(cell).metrics[-1]["learning_rate"]
        for cell in sorted(tmp_path.glob("cells/*"))
    ]
    assert rates == pytest.approx([0, 0.05])


@pytest.mark.parametrize("budget", [Budget(epochs=4), Budget(seconds=0.4)])
def test_a_decay_that_ends_well_before_the_run_gets_a_note(budget):
    for epochs in (2, 1000):
        settings = {"cluster": Cluster(workers=2), "budget": budget}
        run = simulated(small_experiment(AsyncSGD(), schedule=Cosine(epochs=epochs), **settings))
        assert any("learning rate was 0 for the last" in n for n in run.notes) == (epochs == 2)


def notes_of(factory, every="step", method=None):
    experiment = small_experiment(
        method or AllReduceSGD(),
        steps=20,
        schedule=TorchSchedule(factory, every=every),
        evaluate_every=1000,
    )
    return " ".join(simulated(experiment).notes)


@pytest.mark.parametrize(
    ("factory", "is_noted"),
    [
        (partial(lr.PolynomialLR, total_iters=8), True),
        (partial(lr.OneCycleLR, max_lr=0.1, total_steps=8, cycle_momentum=False), True),
        (partial(lr.PolynomialLR, total_iters=14), False),
        (partial(lr.CosineAnnealingWarmRestarts, T_0=9), False),
        (partial(lr.LinearLR, start_factor=1e-3, total_iters=19), False),
    ],
)
def test_a_scheduler_that_ends_in_the_first_half_gets_a_note(factory, is_noted):
    assert ("below 1% of its peak" in notes_of(factory)) == is_noted


def test_a_scheduler_per_step_gets_a_note_if_clients_are_sampled():
    factory, sampling = partial(lr.StepLR, step_size=50), FedAvg(fraction=0.5, local_steps=2)
    assert "but only 2 train at a time" in notes_of(factory, method=sampling)
    assert "schedule" not in notes_of(factory, "epoch", sampling)


def test_an_own_scheduler_is_held_at_its_total_steps():
    class Warmup(lr.LRScheduler):
        total_steps = 4

        def get_lr(self):
            return [rate * self.last_epoch / self.total_steps for rate in self.base_lrs]

    schedule = TorchSchedule(Warmup, every="step")
    run = simulated(small_experiment(AllReduceSGD(), steps=8, schedule=schedule, track=["lr"]))
    assert run.metrics[-1]["learning_rate"] == pytest.approx(0.05)
