"""What no backend can train is refused, the rest trains as in plain PyTorch, and repeats."""

import random
import threading
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset, default_collate

from offbeat.cli.output import summary_lines
from offbeat.methods import AsyncSGD
from offbeat.problems import Digits, Split
from offbeat.replicas import group_experiments
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.simulation import Simulation
from offbeat.tensors import conv_pool
from offbeat.testing import small_experiment
from offbeat.training import evaluation_size
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.gradient_backends import PendingGradient
from offbeat.training.policy import resolve_policy
from offbeat.training.trial import Trial, are_close, sketch
from offbeat.util.random_state import comparable_random_state
from tests.support import habits
from tests.support.habits import assert_agree, convolutional, dense, problem, simulate
from tests.support.simulator_checkpoints import Saved, SavingOnce


def test_plain_calls_the_model_on_the_main_thread_with_training_batches():
    calls = set()
    own = problem(lambda net, x: calls.add((threading.get_ident(), len(x))) or x, convolutional)
    run = simulate(own, plain=True)
    assert {thread for thread, _ in calls} == {threading.get_ident()}
    assert max(size for _, size in calls) == habits.BATCH
    assert not run.fused_conv
    assert ("evaluator", "plain PyTorch") in summary_lines(run)


@pytest.mark.parametrize(
    ("habit", "plain", "groups"),
    [("none", False, 1), ("none", True, 2), ("carried state", False, 2)],
)
def test_replicas_need_a_model_without_state(habit, plain, groups):
    first = replace(simulate(problem(habit), plain=True).experiment, plain=plain)
    second = replace(first, optimizer=partial(torch.optim.SGD, lr=0.01))
    assert len(group_experiments([first, second])) == groups


@pytest.mark.parametrize(
    "habit",
    [
        lambda net, x: checkpoint(net.middle, x, use_reentrant=True),
        lambda net, x: checkpoint(net.middle, x.detach().requires_grad_(), use_reentrant=True),
    ],
    ids=["later layers", "tied first layer"],
)
def test_reentrant_checkpointing_is_refused(habit):
    with pytest.raises(ValueError, match="use_reentrant=False"):
        simulate(problem(habit))


def test_a_fixed_layer_that_the_seed_does_not_determine_is_refused():
    generator = torch.Generator().manual_seed(0)

    def factory():
        net = habits.Net("NumPy layer", dense)
        net.fixed.normal_(generator=generator)
        return net

    with pytest.raises(ValueError, match="two models from the factory have different gradients"):
        simulate(replace(problem(), model_factory=factory))


def test_a_penalty_on_the_last_batch_is_refused():
    own = problem(habits.features_for_the_loss)
    with pytest.raises(ValueError, match="add it in loss_function"):
        simulate(replace(own, penalty=lambda model: habits.STORED["features"].square().mean()))


@pytest.mark.parametrize(
    ("own", "backend", "are_replicas"),
    [
        (problem(penalty=habits.PENALTIES[1]), "vmap", True),
        (problem(penalty=habits.PENALTIES[2]), "serial", False),
        (problem(penalty=habits.PENALTIES[3]), "serial", False),
        (habits.objective(), "vmap", True),
        (habits.objective(habits.FUNCTIONS[3]), "serial", False),
    ],
    ids=["penalty", "remembered parameter", "requires_grad", "noise", "function that draws"],
)
def test_a_penalty_or_noise_is_batched_only_with_a_proof(own, backend, are_replicas):
    run, plain = simulate(own), simulate(own, plain=True)
    assert run.resolved["evaluator"] == backend
    assert_agree(run, plain)
    group = [run.experiment, replace(run.experiment, optimizer=partial(torch.optim.SGD, lr=0.01))]
    assert (group_experiments(group) == [[0, 1]]) == are_replicas
    if are_replicas:
        assert_agree(ReplicaSimulation(group).run_all()[0], plain)


def test_a_trainable_tensor_of_the_loss_is_refused_and_gets_no_gradient():
    shift = torch.zeros(3, requires_grad=True)
    own = problem(loss=lambda o, t: F.cross_entropy(o + shift, t))
    with pytest.raises(ValueError, match=r"trainable tensor of shape \(3,\)"):
        simulate(own, plain=True)
    assert shift.grad is None
    shift.requires_grad_(False)
    assert simulate(own, plain=True).error is None


class Noisy(TensorDataset):
    """Has a transform with its own generator."""

    generator = torch.Generator().manual_seed(0)

    def __getitem__(self, index):
        image, label = super().__getitem__(index)
        return image + torch.randn(image.shape, generator=self.generator), label


def test_data_with_its_own_generator_keeps_every_speed_up():
    def flip(inputs, targets):
        return inputs.flip(-1) * torch.rand((), generator=Noisy.generator), targets

    own = problem(body=convolutional, data=Noisy(habits.IMAGES, habits.CLASSES))
    fixed = TensorDataset(habits.IMAGES, habits.CLASSES)
    run = simulate(replace(own, augment=flip, test=fixed), evaluator="pool")
    assert (run.notes, run.fused_conv) == ([], bool(conv_pool.LANES))


@pytest.mark.parametrize("extra", [None, threading.Lock()], ids=["copyable", "not copyable"])
def test_a_model_may_modify_its_batch(extra):
    class Halving(nn.Linear):
        def forward(self, batch):
            batch.images = batch.images.flatten(1).div_(2)
            return super().forward(batch.images)

    def collate(samples):
        images, labels = default_collate(samples)
        return SimpleNamespace(images=images, extra=extra), labels

    own = problem(data=habits.DATASETS[3])
    own = replace(own, model_factory=partial(Halving, 128, 3), collate_fn=collate)
    assert simulate(own).notes == []


@pytest.mark.parametrize("evaluator", ["serial", "vmap"])
def test_data_with_a_graph_trains_like_its_detached_copy(evaluator):
    def train(images, targets, weight):
        def loss(outputs, targets):
            return F.cross_entropy(outputs * weight, targets)

        return simulate(problem(loss=loss, data=Split(images, targets)), evaluator=evaluator)

    scale = torch.ones(3, requires_grad=True)
    tensors = (habits.IMAGES * scale[0], (habits.IMAGES[:, 0, 0, :3] * scale).softmax(1), scale**2)
    with pytest.raises(ValueError, match=r"no optimizer would update it; .* detach"):
        train(*tensors)
    run = train(*tensors[:2], tensors[2].detach())
    assert_agree(run, train(*(tensor.detach() for tensor in tensors)))
    assert scale.grad is None
    assert not run.vector.requires_grad


def test_a_problem_whose_tensor_fields_cannot_be_compared_runs_twice_and_as_replicas():
    @dataclass(frozen=True, kw_only=True)
    class Scaled(Digits):
        scale: torch.Tensor

        def __eq__(self, other):  # As Python 3.13 generates it.
            return self is other or (self.scale == other.scale and self.hidden == other.hidden)

    first = Scaled(scale=torch.ones(3), hidden=4)
    runs = [simulate(each) for each in (first, replace(first))]
    assert torch.equal(runs[0].vector, runs[1].vector)
    assert group_experiments([run.experiment for run in runs]) == [[0, 1]]


def test_a_loss_that_counts_its_calls_is_not_traced():
    class Annealed:
        calls = 0

        def __call__(self, outputs, targets):
            self.calls += 1
            return F.cross_entropy(outputs, targets) * (1 + (self.calls > 1000))

    run = simulate(problem(loss=Annealed()))
    assert run.resolved["evaluator"] == "serial"


class Langevin(torch.optim.SGD):
    scale = staticmethod(np.random.rand)

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.add_(torch.randn_like(parameter), alpha=0.01 * self.scale())
        return super().step(closure)


def test_the_seed_determines_the_factory_and_the_optimizers_noise_under_every_backend():
    runs = []
    for number, name in enumerate(["serial", "vmap", "pool"]):
        torch.manual_seed(number), np.random.seed(number), random.seed(number)
        before, optimizer = comparable_random_state(), partial(Langevin, lr=0.1)
        runs.append(simulate(problem("NumPy layer"), evaluator=name, optimizer=optimizer))
        assert comparable_random_state() == before
        assert_agree(runs[-1], runs[0])
    other = simulate(problem("NumPy layer"), plain=True, seed=1)
    assert not torch.equal(other.state_dict["fixed"], runs[0].state_dict["fixed"])


def test_an_optimizer_draws_after_the_noise_of_an_objective_also_when_resumed(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(Langevin, "scale", lambda _: 1)  # Checkpoints omit NumPy's generator.
    noisy, optimizer = habits.objective(), partial(Langevin, lr=0.1)
    run = simulate(noisy, optimizer=optimizer)
    assert run.resolved["evaluator"] == "vmap"
    assert_agree(run, simulate(noisy, optimizer=optimizer, plain=True))
    with pytest.raises(Saved):
        Simulation(run.experiment).run(SavingOnce(tmp_path, 0.01, is_optional=True).drive)
    resuming = Checkpointing.resuming(tmp_path, 1e9, is_optional=True)
    assert torch.equal(Simulation(run.experiment).run(resuming.drive).vector, run.vector)


def test_a_gradient_that_draws_from_numpy_depends_only_on_its_seed():
    setup = ExperimentSetup(simulate(problem("NumPy noise")).experiment)
    backend = setup.serial_evaluator()
    jobs = [PendingGradient(setup.initial, torch.arange(4), seed) for seed in (1, 2, 1)]
    for job in jobs:
        backend.answer(job)
    assert [torch.equal(job.vector, jobs[0].vector) for job in jobs] == [True, False, True]


def test_the_tensors_that_a_model_was_loaded_from_are_not_written_to():
    make = partial(habits.Net, "none", lambda: nn.Sequential(dense(), nn.BatchNorm2d(3)))
    pretrained = make()
    before = {name: value.clone() for name, value in pretrained.state_dict().items()}

    def factory():
        (net := make()).load_state_dict(pretrained.state_dict(), assign=True)
        return net

    simulate(replace(problem(), model_factory=factory), evaluator="serial")
    torch.testing.assert_close(dict(pretrained.state_dict()), before, rtol=0, atol=0)


def test_a_problem_is_tried_once_until_its_model_changes(monkeypatch):
    trials, examine = [], Trial.examine
    monkeypatch.setattr(Trial, "examine", lambda trial: trials.append(1) or examine(trial))
    own = problem(body=convolutional)
    assert [simulate(own, seed=seed).resolved["evaluator"] for seed in (0, 1)] == ["pool"] * 2
    assert len(trials) == 1
    monkeypatch.setitem(habits.HABITS, "none", habits.global_skip)
    assert simulate(own).resolved["evaluator"] == "serial"


@pytest.mark.parametrize("habit", ["features for the loss", "largest batch", "batch statistics"])
@pytest.mark.parametrize("data", habits.DATASETS[:2], ids=["Split", "TensorDataset"])
def test_an_evaluation_equals_a_loop_over_training_batches(habit, data):
    own = problem(habit, data=data)
    run, model = simulate(own, evaluator="serial"), own.model().eval()
    model.load_state_dict(run.state_dict)
    losses = [own.loss(model(x), y).item() for x, y in own.test.batches(habits.BATCH)]
    assert run.metrics[-1].loss == pytest.approx(np.mean(losses), rel=1e-6)


@pytest.mark.parametrize(
    ("data", "batch_size", "plain"),
    [(TensorDataset, 7, False), (Split, 7, False), (Split, 8, True)],
)
def test_a_model_that_squeezes_its_output_is_evaluated_on_513_samples(data, batch_size, plain):
    class Squeezing(nn.Linear):
        def forward(self, x):
            return super().forward(x).squeeze()

    x = torch.randn(513, 2, generator=torch.Generator().manual_seed(0))
    y, loss = (x[:, 0] > 0).float(), F.binary_cross_entropy_with_logits
    own = problem(loss=loss, data=data(x, y))
    own = replace(own, model_factory=partial(Squeezing, 2, 1), batch_size=batch_size)
    track = [] if plain else ["gradient_norm"]
    run, model = simulate(own, evaluator="serial", plain=plain, track=track), own.model()
    model.load_state_dict(run.state_dict)
    expected = pytest.approx(loss(model(x), y).item())
    assert (run.metrics[-1].loss, run.metrics[-1].train_loss, run.notes) == (expected, expected, [])


def test_a_random_accuracy_is_not_blamed_on_the_batch_size():
    own = problem(lambda net, x: x + 9 * torch.randn_like(x))
    assert not [note for note in simulate(own, plain=True).notes if "batch size" in note]


def test_the_evaluation_size_sees_outputs_in_tuples():
    class Recurrent(nn.LSTM):
        def forward(self, x):
            return super().forward(x)[0][:, -1]

    own = problem(data=TensorDataset(torch.zeros(512, 64, 1), torch.zeros(512).long()))
    model = Recurrent(1, 64, batch_first=True)
    policy = resolve_policy(small_experiment(AsyncSGD(), problem=own))
    assert evaluation_size.proposed_batch_size(own, model, own.test, policy) == 128


def test_the_comparison_sees_one_element_a_small_tensor_and_nan():
    large, small = torch.ones(5000), torch.ones(30)
    expected = sketch([large, small])
    assert are_close(expected, sketch([large * (1 + 1e-6), small]), 1e-5)
    assert not are_close(expected, sketch([large, small / 2]), 0.02)
    assert not are_close([small.bfloat16()], [1.05 * small.bfloat16()], 1e-5)
    for value in 100.0, torch.nan:
        changed = large.index_fill(0, torch.tensor(1234), value)
        assert not are_close(expected, sketch([changed, small]), 0.02)
