"""What the user's code changes during a run reaches the same gradients under every backend."""

import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import ADPSGD, AsyncSGD
from offbeat.problems import Supervised
from offbeat.training.proof.gradient import GradientProof
from tests.support.habits import Net, assert_agree, convolutional, dense, problem

SGD = partial(torch.optim.SGD, lr=0.1)
MODEL_CACHE = {}
"""The checksums of saved work skip a variable of this name."""


@pytest.fixture(autouse=True)
def _use_threads(monkeypatch):
    monkeypatch.setattr("offbeat.simulator.gradients.available_cores", lambda: 2)


def simulate(own, method=AsyncSGD(), samples=128, **settings):  # noqa: B008
    size = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=samples)}
    return offbeat.simulate(method, own, evaluate_every=32, **{"optimizer": SGD} | size | settings)


def edited(edit, at, body=dense, habit=lambda net, x: x * (1 + net.last), **settings):
    """Return a run whose callback calls `edit` with each model that the factory has built."""

    def progress(row):
        for model in MODEL_CACHE.values() if row.samples == at else ():
            edit(model)

    def factory():
        model = Net(habit, body)
        return MODEL_CACHE.setdefault(id(model), model)

    MODEL_CACHE.clear()
    own = replace(problem(), model_factory=factory)
    return simulate(own, progress=progress, **settings)


def amplify(model):
    model.last = 2.0


@pytest.mark.parametrize("at", [0, 64])
@pytest.mark.parametrize(
    ("body", "evaluator"), [(dense, "auto"), (dense, "vmap"), (convolutional, "auto")]
)
def test_an_edit_of_the_model_lasts(body, evaluator, at):
    run = edited(amplify, at, body, evaluator=evaluator)
    assert "has changed" in run.reasons["evaluator"]
    assert_agree(run, edited(amplify, at, body, evaluator="serial"))
    assert run.vector.dist(edited(amplify, -1, body).vector) > 1e-2


def test_an_edit_reaches_the_threads_of_a_pool_without_a_proof():
    def habit(net, x):
        return x * (1 + net.last) * bool(random.Random(0).random())

    runs = [edited(amplify, 0, habit=habit, evaluator=name) for name in ("pool", "serial")]
    assert runs[0].resolved["evaluator"] == "pool"
    assert torch.equal(runs[0].vector, runs[1].vector)


@pytest.mark.parametrize("body", [dense, convolutional])
def test_an_edit_of_the_model_survives_a_checkpoint(body, tmp_path):
    saving = {"directory": tmp_path, "checkpoint": 1e-6, "resume": True}
    edited(amplify, 32, body, samples=96, **saving)
    longer = edited(amplify, 32, body, samples=160, **saving)
    assert torch.equal(longer.vector, edited(amplify, 32, body, samples=160).vector)


def test_a_counter_that_a_callback_switches_on_belongs_to_each_worker():
    def habit(net, x):
        if net.training and isinstance(net.last, float):
            net.calls += 1
        return x * (1 + net.calls)

    def counting(net, x):
        net.middle.training = net.training and not print(end="")  # No proof holds for this.
        return habit(net, x)

    expected = edited(amplify, 32, habit=counting)
    for evaluator in "auto", "serial":
        run = edited(amplify, 32, habit=habit, evaluator=evaluator)
        torch.testing.assert_close(run.vector, expected.vector)


def test_batch_norm_cannot_be_frozen_after_a_backend_that_did_not_update_it():
    def body():
        return nn.Sequential(nn.BatchNorm2d(2), dense())

    def freeze(model):
        model.body[0].eval()

    assert "pass evaluator='serial'" in edited(freeze, 64, body).error
    assert edited(freeze, 64, body, evaluator="serial").error is None
    assert_agree(edited(freeze, 0, body), edited(freeze, 0, body, evaluator="serial"))


@pytest.mark.parametrize("method", [AsyncSGD(), ADPSGD()])
@pytest.mark.parametrize("evaluator", ["auto", "pool"])
def test_no_gradient_keeps_a_value_that_an_optimizer_has_changed(method, evaluator):
    def trained(evaluator):
        class Annealing(torch.optim.SGD):
            def step(self):
                steps.append(None)
                config.weight = 1.0 if len(steps) < 6 else 5.0
                super().step()

        steps, config = [], SimpleNamespace(weight=1.0)
        own = problem(loss=lambda outputs, y: config.weight * F.cross_entropy(outputs, y))
        return simulate(own, method, optimizer=partial(Annealing, lr=0.02), evaluator=evaluator)

    assert_agree(trained(evaluator), trained("serial"))


@pytest.mark.parametrize("method", [AsyncSGD(), ADPSGD()])
def test_a_change_just_after_a_checkpoint_reaches_the_gradients_computed_before(method, tmp_path):
    def trained(stop=None, **settings):
        def progress(row):
            if row.samples == stop:
                raise KeyboardInterrupt
            loss.label_smoothing = 0.9 * (row.samples >= 96)

        loss = nn.CrossEntropyLoss()
        return simulate(problem(loss=loss), method, samples=160, progress=progress, **settings)

    saving = {"directory": tmp_path, "checkpoint": 1e-6, "resume": True}
    with suppress(KeyboardInterrupt):
        trained(stop=96, **saving)
    resumed = trained(**saving)
    assert torch.equal(resumed.vector, trained().vector)
    assert_agree(resumed, trained(evaluator="serial"))


class Cropping(nn.Linear):
    """Takes a random window of a long sequence."""

    def forward(self, x):
        start = random.randrange(x.shape[1] - 400) if x.shape[1] > 400 else 0
        return super().forward(x[:, start : start + 400]).mean(dim=1)


@pytest.mark.parametrize(("longest", "backend"), [(400, "pool"), (500, "serial")])
def test_a_batch_of_another_size_is_observed(longest, backend):
    def collate(samples):
        length = max(length for length, _ in samples)
        inputs = torch.randn(4, length, 64, generator=torch.Generator().manual_seed(length))
        return inputs, torch.tensor([label for _, label in samples])

    data = [(300 + index if index < 31 else longest, index % 3) for index in range(32)]
    own = Supervised(
        model_factory=partial(Cropping, 64, 3),
        train=data,
        test=data[:4],
        collate_fn=collate,
        loss_function=F.cross_entropy,
        batch_size=4,
    )
    run = simulate(own)
    assert run.resolved["evaluator"] == backend
    assert torch.equal(run.vector, simulate(own, evaluator="serial").vector)


def test_values_are_checked_only_after_the_users_code_and_observed_once(monkeypatch):
    def counted(name):
        method = getattr(GradientProof, name)
        monkeypatch.setattr(GradientProof, name, lambda *a: calls.append(name) or method(*a))

    calls, own = [], problem()
    counted("has_changed")
    counted("observe")
    run = simulate(own)
    assert (calls.count("observe"), calls.count("has_changed")) == (2, len(run.metrics) - 1)
    simulate(own, seed=1)
    assert calls.count("observe") == 2


def test_a_live_simulation_sees_an_edit_between_two_updates():
    def trained(evaluator):
        loss = nn.CrossEntropyLoss()
        size = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=64)}
        live = offbeat.LiveSimulation(
            AsyncSGD(), problem(loss=loss), optimizer=SGD, evaluator=evaluator, **size
        )
        for count, _ in enumerate(live):
            loss.label_smoothing = 0.9 * (count >= 5)
        return live.result()

    assert_agree(trained("auto"), trained("serial"))


@pytest.mark.slow
def test_a_transformers_classifier_keeps_no_state_and_leaves_its_config_alone():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8, "image_size": 16}
    config = transformers.ViTConfig(num_hidden_layers=1, **sizes)
    data = [{"pixel_values": torch.randn(3, 16, 16), "labels": index % 2} for index in range(16)]
    factory = partial(transformers.ViTForImageClassification, config)
    run = simulate(
        Supervised(model_factory=factory, train=data, test=data, batch_size=4), samples=32
    )
    assert "`try`" in run.reasons["evaluator"]  # It allows graphs.
    assert (run._python_state, config.problem_type) == ([], None)
