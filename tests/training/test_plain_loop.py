"""With one worker, a run equals a plain PyTorch loop or is refused with the reason."""

import dataclasses
import itertools
import random
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parametrizations
from torch.utils.data import Dataset, TensorDataset

import offbeat
from offbeat.experiments.experiment import Experiment
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised, evaluation
from offbeat.replicas import group_experiments, optimizers, simulate_group
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.simulator.backend_plan import choose_backend
from offbeat.simulator.simulation import Simulation
from offbeat.training import full_batch
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run

GENERATOR = torch.Generator().manual_seed(0)
FEATURES = 1 + 2 * torch.randn(40, 4, generator=GENERATOR)
TOKENS = torch.randint(4, (40, 3), generator=GENERATOR)
CLASSES = torch.randint(4, (40,), generator=GENERATOR)
WEIGHTS = torch.tensor([0.2, 1.0, 5.0, 0.0])
STEPS, BATCH = 6, 9


def mlp(*middle, kind=nn.Sequential):
    return kind(nn.Linear(4, 4), *middle, nn.Tanh(), nn.Linear(4, 4))


def pretrained(**options):
    layer = nn.BatchNorm1d(4, **options)
    layer.running_mean.fill_(0.5), layer.running_var.fill_(3.0)
    return layer


class FrozenByTrain(nn.Sequential):
    def train(self, mode=True):  # Such overrides often return nothing.
        super().train(mode)
        self[1].eval().requires_grad_(False)


class FrozenByForward(nn.Sequential):
    def forward(self, inputs):
        self[1].eval()
        return super().forward(inputs)


class Tied(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.embedding, self.head = nn.Embedding(4, 5, **options), nn.Linear(5, 4)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        return self.head(self.embedding(tokens).mean(1))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.GRU(1, 4, batch_first=True)

    def forward(self, inputs):
        return self.cell(inputs[..., None])[0][:, -1]


class Caching(nn.Linear):
    """Folds its weights when it enters eval mode, as LoRA layers do."""

    def train(self, mode=True):
        self.folded = None if mode else 2 * self.weight.detach()
        return super().train(mode)

    def forward(self, inputs):
        return F.linear(inputs, 2 * self.weight if self.training else self.folded, self.bias)


class WarmingUp(nn.Linear):
    calls = 0

    def forward(self, inputs):
        self.calls += self.training
        return super().forward(inputs) * (min(self.calls / 4, 1) if self.training else 1)


class Doubling(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs.mul_(2))


def frozen_by_train():
    return mlp(pretrained(), nn.BatchNorm1d(4), kind=FrozenByTrain)


def with_frozen_layer():
    model = mlp()
    model[0].requires_grad_(False)
    return model


def with_hook():
    model = mlp()
    model[0].weight.register_hook(lambda gradient: gradient.triu())
    return model


def with_layer_hook():
    model = mlp()
    model[2].register_full_backward_hook(lambda layer, gradients, _: (gradients[0].relu(),))
    return model


def parametrized():
    model = mlp()
    parametrizations.weight_norm(model[0])
    return model


def with_spare():
    model = mlp()
    model.spare = nn.Parameter(torch.ones(1))
    return model


KEPT = with_hook()
MODELS = {
    "batch norm": lambda: mlp(nn.BatchNorm1d(4)),
    "frozen by train": frozen_by_train,
    "frozen by forward": lambda: mlp(pretrained(), kind=FrozenByForward),
    "frozen by momentum": lambda: mlp(pretrained(momentum=0.0)),
    "created in eval mode": lambda: mlp(pretrained()).eval(),
    "frozen layer": with_frozen_layer,
    "plain": mlp,
    "tied embedding": partial(Tied, padding_idx=0),
    "parametrized": parametrized,
    "recurrent": Recurrent,
    "caching": partial(Caching, 4, 4),
    "counting": partial(WarmingUp, 4, 4),
    "modifying inputs": partial(Doubling, 4, 4),
    "hook": with_hook,
    "hook on a kept model": lambda: KEPT,
    "unused parameter": with_spare,
}
LOSSES = {
    "cross-entropy": F.cross_entropy,
    "class weights": nn.CrossEntropyLoss(weight=WEIGHTS),
    "ignore_index": partial(F.cross_entropy, ignore_index=1, label_smoothing=0.1),
    "wrapped": lambda o, t: 2 * F.nll_loss(o.log_softmax(1), t, WEIGHTS, ignore_index=1),
    "squared error": lambda o, t: F.mse_loss(o[:, 0], t.float()),
}
BACKENDS = ("serial", "vmap", "replicas", "full batch")
UNPROVED = ("frozen by forward", "counting", "hook", "hook on a kept model")
REFUSED = {
    **{(model, "vmap"): "does not run gradient hooks" for model in MODELS if "hook" in model},
    **{(model, "replicas"): "require code with a proof" for model in UNPROVED},
    ("recurrent", "replicas"): "vmap cannot batch",
    ("unused parameter", "replicas"): "unused parameter spare",
}
# Covers every pairing of a backend with a model and with a loss. One worker starts no pool.
CASES = [
    (model, [*LOSSES][(i + j) % len(LOSSES)], backend)
    for (i, model), (j, backend) in itertools.product(enumerate(MODELS), enumerate(BACKENDS))
    if (model, backend) != ("counting", "vmap")  # Selecting it declares that there is no state.
]


def experiment_of(make, loss=F.cross_entropy, lr=0.04, **settings):
    inputs = TOKENS if getattr(make, "func", None) is Tied else FEATURES
    problem = Supervised(
        model_factory=make,
        train=Split(inputs.clone(), CLASSES),
        validation=TensorDataset(inputs, CLASSES),
        test=TensorDataset(inputs, CLASSES),
        loss_function=loss,
        batch_size=BATCH,
    )
    size = len(CLASSES) if settings.get("full_batch") else BATCH
    defaults = {
        "cluster": offbeat.Cluster(workers=1),
        "optimizer": partial(torch.optim.SGD, lr=lr, momentum=0.5, weight_decay=0.01),
        "budget": offbeat.Budget(samples=STEPS * size),
        "evaluate_every": STEPS * size // 2,  # Training must continue correctly after eval mode.
    }
    return Experiment(method=AllReduceSGD(), problem=problem, **(defaults | settings))


def plain_loop(experiment):
    """Return the trained model and its outputs in eval mode."""
    problem, batches = experiment.problem, ExperimentSetup(experiment).batches[0]
    torch.manual_seed(experiment.seed)
    model = problem.model()
    if model is KEPT:
        model = with_hook()
        model.load_state_dict(KEPT.state_dict())
    model.train()
    inputs, _ = problem.test.batch(torch.arange(len(CLASSES)))
    optimizer = experiment.optimizer(model.parameters())
    queue = []
    for indices in map(batches.indices, range(STEPS)):
        optimizer.zero_grad()
        problem.loss_function(model(inputs[indices]), CLASSES[indices]).backward()
        queue.append([parameter.grad for parameter in model.parameters()])
        if len(queue) > experiment.delay:
            for parameter, gradient in zip(model.parameters(), queue.pop(0), strict=True):
                parameter.grad = gradient
            optimizer.step()
    with torch.no_grad():
        for layer in model.modules():  # A run's statistics are those of the training set.
            if isinstance(layer, nn.BatchNorm1d) and layer.num_batches_tracked and layer.momentum:
                layer.reset_running_stats()
                layer.momentum = None
        model(inputs.clone())
        model.eval()
        return model, model(inputs.clone())


def assert_equals_plain_loop(run, experiment):
    assert run.error is None
    model, outputs = plain_loop(experiment)
    loss = experiment.problem.loss_function
    ignored = 1 if loss in (LOSSES["ignore_index"], LOSSES["wrapped"]) else -100
    accuracy = (outputs.argmax(1) == CLASSES)[CLASSES.ne(ignored)].float().mean()
    expected = loss(outputs, CLASSES).item(), accuracy.item()
    last = run.metrics[-1]
    assert (last.loss, last.accuracy) == pytest.approx(expected, rel=1e-4)
    assert (last.train_loss, last.train_accuracy) == pytest.approx(expected, rel=1e-4)
    saved, wanted = dict(run.state_dict), dict(model.state_dict())
    if any(getattr(layer, "momentum", None) == 0 for layer in model.modules()):
        del saved["1.num_batches_tracked"], wanted["1.num_batches_tracked"]
    torch.testing.assert_close(saved, wanted, rtol=1e-4, atol=1e-5)
    harmless = ("created in eval mode", "share one initialization", "the loss rose")
    assert [note for note in run.notes if not any(text in note for text in harmless)] == []


def runs_on(backend, make, loss):
    if backend == "replicas":
        group = [experiment_of(make, loss, lr) for lr in (0.04, 0.02)]
        return zip(ReplicaSimulation(group, lambda *_: False).run_all(), group, strict=True)
    settings = {"full_batch": True} if backend == "full batch" else {"evaluator": backend}
    experiment = experiment_of(make, loss, **settings)
    return [(Simulation(experiment).run(), experiment)]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_BATCH", BATCH)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "loss", "backend"), CASES)
def test_one_worker_equals_a_plain_loop(model, loss, backend):
    if (model, backend) in REFUSED:
        with pytest.raises(ValueError, match=REFUSED[model, backend]):
            runs_on(backend, MODELS[model], LOSSES[loss])
    else:
        for run, experiment in runs_on(backend, MODELS[model], LOSSES[loss]):
            assert_equals_plain_loop(run, experiment)


@pytest.mark.parametrize(
    ("model", "loss", "optimizer"),
    [
        ("batch norm", "cross-entropy", partial(torch.optim.SGD, momentum=0.5)),
        ("plain", "squared error", torch.optim.AdamW),
    ],
)
def test_delayed_replicas_are_batched_and_equal_a_plain_loop(model, loss, optimizer, monkeypatch):
    # Remove both fallbacks.
    monkeypatch.setattr(optimizers.SeparateOptimizers, "_update", None)
    monkeypatch.setattr("offbeat.replicas.execute._simulate", None)
    base = experiment_of(MODELS[model], LOSSES[loss], delay=2)
    group = [dataclasses.replace(base, optimizer=partial(optimizer, lr=lr)) for lr in (0.04, 0.02)]
    assert group_experiments(group) == [[0, 1]]
    for run, experiment in zip(simulate_group(group), group, strict=True):
        assert_equals_plain_loop(run, experiment)


class Computed(Dataset):
    def __init__(self, inputs):
        self.inputs = inputs

    def __len__(self):
        return len(CLASSES)

    def __getitem__(self, index):
        return self.inputs[index], int(CLASSES[index])


@pytest.mark.slow
@pytest.mark.parametrize(("index", "model"), list(enumerate(MODELS)))
def test_a_dataset_that_is_kept_or_preloaded_equals_a_plain_loop(index, model):
    tensors = experiment_of(MODELS[model], [*LOSSES.values()][index % len(LOSSES)])
    data = Computed(tensors.problem.train.inputs)
    # One batch is the whole set, so that batch norm sees the samples that the loop's does.
    size = len(CLASSES) if "norm" in model or "by train" in model or "eval" in model else BATCH
    problem = dataclasses.replace(tensors.problem, train=data, test=data, batch_size=size)
    budget = offbeat.Budget(samples=STEPS * size)
    for preload in (False, True):
        problem = dataclasses.replace(problem, preload=preload)
        experiment = dataclasses.replace(tensors, problem=problem, budget=budget)
        assert_equals_plain_loop(Simulation(experiment).run(), experiment)


def test_real_run_equals_a_plain_loop_and_replays(tmp_path):
    experiment = experiment_of(frozen_by_train, LOSSES["class weights"], full_batch=True)
    names = ("cluster", "optimizer", "budget", "full_batch")
    settings = {name: getattr(experiment, name) for name in names}
    run = offbeat.run(AllReduceSGD(), experiment.problem, **settings, directory=tmp_path)
    assert_equals_plain_loop(run, experiment)
    assert torch.equal(replay_run(experiment, tmp_path / "journals").vector, run.vector)


@pytest.mark.parametrize("training", [True, False])
@pytest.mark.parametrize("model", ["frozen by train", "frozen by forward", "frozen by momentum"])
def test_reestimating_batch_norm_keeps_the_statistics_of_frozen_layers(model, training):
    module = MODELS[model]()
    module.train(training)
    module.requires_grad_(False)
    offbeat.reestimate_statistics(module, FEATURES.split(20))
    torch.testing.assert_close(module[1].state_dict(), pretrained().state_dict(), rtol=0, atol=0)
    assert module.training == training
    if model == "frozen by train":
        torch.testing.assert_close(module[2].running_mean, module[1](module[0](FEATURES)).mean(0))


class Writing(nn.Linear):
    def __init__(self, write):
        super().__init__(4, 4)
        self.write = write

    def forward(self, inputs):
        self.write(self.weight)
        return super().forward(inputs)


def with_accumulation_hook():
    model = nn.Linear(4, 4)
    model.weight.register_post_accumulate_grad_hook(lambda parameter: None)
    return model


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (partial(Tied, max_norm=100.0), "writes to parameter embedding.weight"),
        (partial(Writing, lambda w: w.data.clamp_(-9, 9)), "writes to parameter weight"),
        (partial(Writing, lambda w: w.detach()[0].zero_()), "writes to parameter weight"),
        (partial(Writing, lambda w: setattr(w, "data", w.renorm(2, 0, 9))), "to parameter weight"),
        (with_accumulation_hook, "weight has a post-accumulate-grad hook"),
    ],
)
def test_parameter_writes_and_accumulation_hooks_are_rejected_by_name(make, message):
    with pytest.raises(ValueError, match=message):
        ExperimentSetup(experiment_of(make))


def test_reading_a_parameter_through_data_is_allowed():
    assert (
        ExperimentSetup(experiment_of(partial(Writing, lambda w: w.data.abs().mul_(2)))).notes == []
    )


@pytest.mark.parametrize(
    "make", [with_hook, with_layer_hook, partial(Writing, lambda w: random.random())]
)
def test_vmap_is_not_chosen_for_models_with_untraceable_side_effects(make):
    setup = ExperimentSetup(experiment_of(make, cluster=offbeat.Cluster(workers=4)))
    assert choose_backend(setup).name == "serial"


def test_a_model_created_in_eval_mode_trains_with_dropout():
    run, expected = (
        Simulation(experiment_of(lambda mode=mode: mlp(nn.Dropout()).train(mode))).run()
        for mode in (False, True)
    )
    assert torch.equal(run.vector, expected.vector)
    assert not run.notes


@pytest.mark.parametrize(
    ("factory", "subject"),
    [
        (lambda: mlp(nn.BatchNorm1d(4)).eval(), "the model"),
        (lambda: nn.Sequential(nn.Linear(4, 4), nn.ReLU().eval(), nn.Dropout().eval()), "2"),
        (lambda: nn.Sequential(mlp(nn.Dropout()).eval()), None),  # As PEFT wraps a loaded model.
    ],
)
def test_leaving_eval_mode_gets_a_note_if_it_was_probably_meant(factory, subject):
    notes = Simulation(experiment_of(factory)).setup.notes
    expected = [f"model: {subject} was created in eval mode"] if subject else []
    assert [note.partition(",")[0] for note in notes] == expected


class Routed(nn.ModuleList):
    """Uses both layers on the first batches, which a run checks, but not on all."""

    def __init__(self):
        super().__init__([nn.Linear(4, 4), nn.Linear(4, 4)])

    def forward(self, inputs):
        outputs, chosen = self[0](inputs), torch.isin(inputs[:, 0], FEATURES[[0, BATCH], 0])
        return outputs + chosen[:, None] * self[1](inputs) if chosen.any() else outputs


def test_a_parameter_is_skipped_in_the_steps_that_do_not_use_it():
    experiment = experiment_of(Routed, optimizer=partial(torch.optim.AdamW, lr=0.05))
    assert_equals_plain_loop(Simulation(experiment).run(), experiment)


def own_weights(outputs, targets):
    return (
        F.cross_entropy(outputs, targets, WEIGHTS + 1, reduction="sum")
        / (WEIGHTS + 1)[targets].sum()
    )


def test_a_full_batch_gradient_that_depends_on_its_chunks_gets_a_note(monkeypatch):
    experiment = experiment_of(mlp, own_weights, full_batch=True)
    run = Simulation(experiment).run()
    assert run.notes == []
    torch.testing.assert_close(run.state_dict, dict(plain_loop(experiment)[0].state_dict()))
    monkeypatch.setattr(full_batch, "MAX_SAVED_BYTES", 0)
    (note,) = ExperimentSetup(experiment).notes
    assert note.startswith("full_batch: the gradient depends on its chunks of 9 samples: loss is")
