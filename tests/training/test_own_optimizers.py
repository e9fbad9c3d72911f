"""An optimizer that runs the user's code trains as in a plain loop, whatever its habits."""

import itertools
import random
from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import StepLR
from torch.optim.optimizer import register_optimizer_step_post_hook

import offbeat
from offbeat.cluster import Constant
from offbeat.core.method import Method
from offbeat.experiments.experiment import Experiment
from offbeat.methods import AllReduceSGD, AsyncSGD, Hogwild, LocalSGD
from offbeat.optim import LAMB, Delayed
from offbeat.problems import Split, Supervised
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.simulator.simulation import Simulation
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run
from offbeat.training.shared_parameters import MappedParameters

INPUTS = torch.randn(32, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[:, :3].argmax(1)
WORKERS, STEPS, BATCH, PERIOD = 2, 6, 4, 2


def network(spare=False):
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    model[0].weight.boost = 2.0
    model[2].weight.total = torch.zeros(3, 5, dtype=torch.float64)
    if spare:
        model.spare = nn.Parameter(torch.ones(2, dtype=torch.float64))
    return model


# Each habit updates one parameter that has a gradient.


def assigns_data(p, state, lr):
    p.data = p.data - lr * p.grad


def assigns_only_matrices(p, state, lr):
    if p.ndim > 1:
        p.data = p.data * (1 - lr)


def keeps_the_gradient(p, state, lr):
    p.data.sub_(2 * p.grad - state.get("gradient", p.grad), alpha=lr)
    state["gradient"] = p.grad


def keeps_the_data(p, state, lr):
    previous, state["previous"] = state.get("previous", p.data), p.data
    p.data = p.data - lr * p.grad + 0.5 * (p.data - previous)


def accumulates_in_the_gradient(p, state, lr):
    state["sum"] = p.grad.add_(state.get("sum", 0.0), alpha=0.5)
    p.data.sub_(state["sum"], alpha=lr)


def assigns_the_gradient(p, state, lr):
    p.grad.data = p.grad.data.clamp(-0.1, 0.1)
    p.data.sub_(p.grad, alpha=lr)


def reads_an_attribute(p, state, lr):
    p.data.sub_(p.grad, alpha=lr * getattr(p, "boost", 1.0))


HABITS = [
    assigns_data,
    assigns_only_matrices,
    keeps_the_gradient,
    keeps_the_data,
    accumulates_in_the_gradient,
    assigns_the_gradient,
    reads_an_attribute,
]


def update(habits, optimizer, *hook_arguments):
    for group in optimizer.param_groups:
        for p, habit in itertools.product(group["params"], habits):
            if p.grad is not None:
                habit(p, optimizer.state[p], group["lr"])


# Each carrier makes an optimizer that runs the habits, as `carrier(parameters, lr, habits)`.


class OwnClass(Optimizer):
    def __init__(self, parameters, lr, habits):
        super().__init__(parameters, {"lr": lr})
        self.habits = habits

    def step(self):
        update(self.habits, self)


class Subclass(SGD):
    def __init__(self, parameters, lr, habits):
        super().__init__(parameters, lr)
        self.habits = habits

    def step(self):
        super().step()
        update(self.habits, self)


class Wrapping(Optimizer):
    """Skips `Optimizer.__init__`, as Lookahead does."""

    def __init__(self, parameters, lr, habits):
        self.inner, self.habits = SGD(parameters, lr, momentum=0.5), habits
        self.defaults = self.inner.defaults

    param_groups = property(lambda self: self.inner.param_groups)
    state = property(lambda self: self.inner.state)

    def step(self):
        self.inner.step()
        update(self.habits, self)

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state_dict):
        self.inner.load_state_dict(state_dict)


def with_hook(parameters, lr, habits):
    optimizer = SGD(parameters, lr)
    optimizer.register_step_pre_hook(partial(update, habits))
    return optimizer


def with_replaced_step(parameters, lr, habits):
    optimizer = SGD(parameters, lr)
    optimizer.step = partial(update, habits, optimizer)
    return optimizer


CARRIERS = [OwnClass, Subclass, Wrapping, with_hook, with_replaced_step]


def composed(named_parameters, seed=0, lr=0.05):
    """Return an optimizer with random habits, alone or in a list with one of PyTorch's."""
    rng, parameters = random.Random(seed), [p for _, p in named_parameters]
    habits = [HABITS[seed % len(HABITS)], *rng.sample(HABITS, 2)]
    carrier = CARRIERS[seed % len(CARRIERS)]
    if rng.random() < 0.5:
        return carrier(parameters, lr, habits)
    return [Adam(parameters[-1:], lr), carrier(parameters[:-1], lr, habits)]


def settings_of(optimizer, model=network, **settings):
    data = Split(INPUTS, CLASSES)
    problem = Supervised(
        model_factory=model,
        train=data,
        test=data,
        validation=0,
        loss_function=F.cross_entropy,
        batch_size=BATCH,
    )
    return {
        "problem": problem,
        "optimizer": optimizer,
        "cluster": offbeat.Cluster(workers=WORKERS, compute=Constant(), slow={1: 1.05}),
        "budget": offbeat.Budget(samples=WORKERS * STEPS * BATCH),
        "evaluate_every": WORKERS * STEPS * BATCH // 2,
    } | settings


class PlainNode:
    """A model and its optimizers, in plain PyTorch."""

    def __init__(self, experiment):
        torch.manual_seed(experiment.seed)
        self.model = experiment.problem.model()
        self.parameters = list(self.model.parameters())
        made = experiment.optimizer(list(self.model.named_parameters()))
        self.optimizers = made if isinstance(made, list) else [made]
        if experiment.delay:
            self.optimizers = [Delayed(each, experiment.delay) for each in self.optimizers]

    def gradient(self, indices):
        loss = F.cross_entropy(self.model(INPUTS[indices]), CLASSES[indices])
        return torch.autograd.grad(loss, self.parameters, allow_unused=True)

    def step(self, gradient):
        for parameter, tensor in zip(self.parameters, gradient, strict=True):
            parameter.grad = tensor
        for optimizer in self.optimizers:
            optimizer.step()


def plain_loop(experiment):
    """Return the final parameters of the method, written out for two workers."""
    batches = ExperimentSetup(experiment).batches
    rounds = [[batches[rank].indices(step) for rank in range(WORKERS)] for step in range(STEPS)]
    first, second = PlainNode(experiment), PlainNode(experiment)
    if isinstance(experiment.method, AllReduceSGD):
        for pair in rounds:
            first.step(first.gradient(torch.cat(pair)))
    elif isinstance(experiment.method, LocalSGD):
        for step, pair in enumerate(rounds, start=1):
            for node, indices in zip((first, second), pair, strict=True):
                node.step(node.gradient(indices))
            if step % PERIOD == 0:
                for a, b in zip(first.parameters, second.parameters, strict=True):
                    b.data.copy_(a.data.lerp_(b.data, 0.5))
    else:  # The workers alternate, so each gradient but the first is one step stale.
        queue = [first.gradient(indices) for indices in rounds[0]]
        for indices in itertools.chain(*rounds[1:], rounds[0]):
            first.step(queue.pop(0))
            queue.append(first.gradient(indices))
    return parameters_to_vector(first.parameters).detach()


def assert_equals_plain_loop(run):
    assert run.error is None
    torch.testing.assert_close(run.vector, plain_loop(run.experiment), rtol=1e-9, atol=1e-9)


def interrupt(row):
    if row.samples:
        raise KeyboardInterrupt


METHODS = [AllReduceSGD(), AsyncSGD(servers=2), LocalSGD(local_steps=PERIOD)]


def random_case(seed):
    """Return a method and its settings. Any 15 consecutive seeds pair it with every carrier."""
    rng = random.Random(-seed)
    model, delay = partial(network, spare=rng.random() < 0.3), rng.choice([0, 0, 1])
    return METHODS[seed % 3], settings_of(partial(composed, seed=seed), model, delay=delay)


@pytest.mark.parametrize("seed", range(15))
def test_a_composed_optimizer_equals_a_plain_loop(seed):
    method, settings = random_case(seed)
    assert_equals_plain_loop(Simulation(Experiment(method=method, **settings)).run())


@pytest.mark.parametrize("seed", range(26, 31))
def test_a_composed_optimizer_equals_a_plain_loop_through_a_checkpoint(seed, tmp_path):
    method, settings = random_case(seed)
    expected = plain_loop(Experiment(method=method, **settings))
    settings |= {"directory": tmp_path, "checkpoint": 1e6}
    with pytest.raises(KeyboardInterrupt):
        offbeat.simulate(method, **settings, progress=interrupt)
    run = offbeat.simulate(method, **settings, resume=True)
    torch.testing.assert_close(run.vector, expected)
    assert not any("saved state" in note for note in run.notes)


@pytest.mark.slow
def test_a_real_run_equals_a_plain_loop_and_replays(tmp_path):
    settings = settings_of(partial(composed, seed=3), delay=1)
    run = offbeat.run(LocalSGD(local_steps=PERIOD), **settings, directory=tmp_path)
    assert_equals_plain_loop(run)
    assert torch.equal(replay_run(run.experiment, tmp_path / "journals").vector, run.vector)


def test_replicas_equal_a_plain_loop():
    factories = [partial(composed, seed=6, lr=lr) for lr in (0.05, 0.02)]
    group = [Experiment(method=METHODS[2], **settings_of(factory)) for factory in factories]
    for run in ReplicaSimulation(group, lambda *_: False).run_all():
        assert_equals_plain_loop(run)


class KeepsViews(Optimizer):
    """Changes the parameters in its constructor, and then updates them through `p.data`."""

    def __init__(self, named_parameters):
        super().__init__(named_parameters, {"lr": 0.1})
        self.views = [(p, p.data.clamp_(-0.4, 0.4)) for _, p in named_parameters]

    def step(self):
        for p, view in self.views:
            view.sub_(p.grad, alpha=0.1)


def clamped_network():
    model = network()
    for p in model.parameters():
        p.data.clamp_(-0.4, 0.4)
    return model


def updates_an_attribute(p, state, lr):
    p.data.sub_(p.total.add_(p.grad) if hasattr(p, "total") else p.grad, alpha=lr)


def with_habit(named_parameters, habit):
    return OwnClass(named_parameters, 0.05, [habit])


@pytest.mark.parametrize(
    ("optimizer", "model"),
    [(KeepsViews, clamped_network), (partial(with_habit, habit=updates_an_attribute), network)],
)
def test_each_worker_has_its_own_tensors_from_the_constructor_on(optimizer, model):
    assert_equals_plain_loop(offbeat.simulate(METHODS[2], **settings_of(optimizer, model)))


def test_a_model_that_is_copied_keeps_its_attributes():
    torch.manual_seed(0)
    kept, optimizer = network(), partial(with_habit, habit=reads_an_attribute)
    run = offbeat.simulate(AllReduceSGD(), **settings_of(optimizer, lambda: kept))
    expected = plain_loop(Experiment(method=AllReduceSGD(), **settings_of(optimizer)))
    torch.testing.assert_close(run.vector, expected)


def test_a_global_hook_may_assign_data():
    with register_optimizer_step_post_hook(partial(update, [assigns_data])):
        assert_equals_plain_loop(offbeat.simulate(AllReduceSGD(), **settings_of(SGD)))


@dataclass(frozen=True, kw_only=True)
class OuterSteps(Method):
    """All-reduce SGD in which an outer optimizer takes the steps."""

    synchronous = True

    async def step(self, node):
        habits = [keeps_the_gradient, keeps_the_data]
        outer = node.outer("x", node.parameters, OwnClass, lr=0.05, habits=habits)
        node.load(outer.step(await node.all_reduce(await node.gradient())))


def test_an_outer_optimizer_equals_a_plain_loop():
    settings = settings_of(partial(OwnClass, lr=0.05, habits=[keeps_the_gradient, keeps_the_data]))
    expected = plain_loop(Experiment(method=AllReduceSGD(), **settings))
    torch.testing.assert_close(offbeat.simulate(OuterSteps(), **settings).vector, expected)


def node_of(method, optimizer, model=network, workers=None):
    """Return a worker. With `workers`, its parameters are shared between that many processes."""
    setup = ExperimentSetup(Experiment(method=method, **settings_of(optimizer, model)))
    shared = workers and MappedParameters(setup.initial, workers)
    return setup.node(0, None, setup.initial, shared=shared)


def test_a_step_keeps_what_other_processes_write_to_shared_parameters():
    def while_another_worker_writes(p, state, lr):
        p.data = p.data - p.grad
        node.parameters.add_(0.25)

    node = node_of(Hogwild(), partial(with_habit, habit=while_another_worker_writes), workers=2)
    expected = node.parameters - 3 + 0.25 * len(node.layout.names)
    node.optimizer.step(torch.full_like(expected, 3))
    torch.testing.assert_close(node.parameters, expected)


@pytest.mark.parametrize("optimizer", [SGD, LAMB, lambda p: [Delayed(Adam(p[:1]), 1), SGD(p[1:])]])
def test_optimizers_of_pytorch_and_offbeat_step_the_vector_itself(optimizer):
    node = node_of(AllReduceSGD(), optimizer)
    assert (
        node.optimizer.inner.param_groups[0]["params"][0].data_ptr() == node.parameters.data_ptr()
    )


def test_a_16_bit_parameter_that_is_assigned_keeps_the_residual_in_the_vector():
    def narrow():
        model = network().bfloat16()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
        return model

    node = node_of(LocalSGD(), partial(with_habit, habit=assigns_data), narrow)
    start = node.parameters.add_(1e-4).clone()
    node.optimizer.step(torch.ones_like(start))
    rounded = start.bfloat16()
    stepped = rounded - 0.05 * torch.ones_like(rounded)
    assert torch.equal(node.parameters, start - rounded + stepped)


def test_the_errors_for_a_torch_scheduler_name_the_guide():
    def with_scheduler(parameters):
        optimizer = SGD(parameters)
        return optimizer, StepLR(optimizer, 1)

    guide = "for a torch scheduler, pass schedule=TorchSchedule"
    _, scheduler = with_scheduler(network().parameters())
    with pytest.raises(ValueError, match=f"schedule is .*StepLR.*{guide}"):
        offbeat.simulate(AllReduceSGD(), **settings_of(SGD, schedule=scheduler))
    with pytest.raises(ValueError, match=f"factory returned a scheduler; {guide}"):
        node_of(AllReduceSGD(), with_scheduler).make_optimizer()


class Untyped(SGD):
    def __init__(self, params, lr):
        super().__init__(params, lr=lr)


def test_a_run_loads_its_optimizer_class_without_annotations(tmp_path):
    small = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
    optimizer = partial(Untyped, lr=0.05)
    offbeat.simulate(AllReduceSGD(), optimizer=optimizer, directory=tmp_path, **small)
    loaded = offbeat.load_run(tmp_path).experiment.optimizer
    assert (loaded.func, loaded.keywords) == (Untyped, {"lr": 0.05})
