"""A minibatch of only ignored labels has a NaN loss and a zero gradient, and is no divergence."""

import signal
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.replicas.simulation import ReplicaSimulation

INPUTS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS.argmax(1)
SOME = LABELS.masked_fill(torch.arange(96) % 3 > 0, -100)


def problem(inputs=INPUTS, loss=F.cross_entropy, train=SOME, test=LABELS):
    return Supervised(
        model_factory=partial(nn.Linear, 4, 4),
        train=Split(inputs, train),
        test=Split(INPUTS, test),
        loss_function=loss,
        batch_size=4,
        validation=0,
    )


def settings(workers=4, **others):
    cluster, budget = offbeat.Cluster(workers=workers), offbeat.Budget(epochs=4)
    return {"cluster": cluster, "budget": budget, **others}


def assert_trained_on(run):
    count = np.isnan(run.trace.gradients["loss"]).sum()
    assert run.error is None
    assert count > 0
    assert run.metrics[-1].loss < 0.9 * run.metrics[0].loss
    (note,) = [note for note in run.notes if "ignored" in note]
    assert f"NaN loss in {count} of {len(run.trace.gradients)} minibatches" in note


@pytest.mark.parametrize("evaluator", ["serial", "vmap", "pool"])
@pytest.mark.parametrize("method", [AsyncSGD(), AllReduceSGD(min_workers=2)], ids=repr)
def test_a_simulation_trains_on_with_one_note(method, evaluator):
    assert_trained_on(offbeat.simulate(method, problem(), **settings(evaluator=evaluator)))


def test_such_a_step_has_a_nan_loss_and_a_zero_gradient():
    live = offbeat.LiveSimulation(SGD(), problem(), **settings(1))
    updates = [next(live) for _ in range(30)]
    is_nan = [np.isnan(update.loss) for update in updates]
    assert any(is_nan)
    assert is_nan == [not update.gradient.any() for update in updates]
    assert any("ignored" in note for note in live.result().notes)


def test_replicas_train_on_beside_one_that_diverges():
    base = offbeat.simulate(AsyncSGD(), problem(), **settings()).experiment
    rates = [0.1, 0.2, float("inf")]
    experiments = [replace(base, optimizer=partial(torch.optim.SGD, lr=lr)) for lr in rates]
    *runs, diverged = ReplicaSimulation(experiments).run_all()
    for run in runs:
        assert_trained_on(run)
    assert "diverged" in diverged.error
    assert diverged.metrics[-1].samples < 96
    assert not any("ignored" in note for note in diverged.notes)


def test_a_resumed_run_is_the_same(tmp_path):
    rows = []

    def interrupt(row):
        rows.append(row)
        if len(rows) == 5:
            signal.raise_signal(signal.SIGINT)

    options = settings(8, evaluator="vmap")
    expected = offbeat.simulate(AsyncSGD(), problem(), **options)
    options |= {"directory": tmp_path, "checkpoint": 1000}
    with pytest.raises(KeyboardInterrupt):
        offbeat.simulate(AsyncSGD(), problem(), progress=interrupt, **options)
    resumed = offbeat.simulate(AsyncSGD(), problem(), resume=True, **options)
    assert torch.equal(resumed.vector, expected.vector)
    assert_trained_on(resumed)


@pytest.mark.slow
@pytest.mark.parametrize("method", [AsyncSGD(), AllReduceSGD(min_workers=1)], ids=repr)
def test_a_real_run_trains_on(method):
    assert_trained_on(offbeat.run(method, problem(), **settings(2)))


def test_a_nan_gradient_or_an_infinite_loss_still_ends_the_run():
    def with_nan_gradient(outputs, targets):
        return (
            F.cross_entropy(outputs, targets, reduction="sum")
            / (targets >= 0).sum()
            * (outputs.mean() * 0 + 1)
        )

    def infinite(outputs, targets):
        return F.cross_entropy(outputs, targets).nan_to_num(float("inf"))

    for loss in (with_nan_gradient, infinite):
        run = offbeat.simulate(AsyncSGD(), problem(loss=loss), **settings())
        assert "diverged" in run.error
        assert not any("NaN loss" in note for note in run.notes)


def test_a_nan_evaluation_before_the_first_step_names_ignored_labels():
    def two_terms(outputs, targets):
        return F.cross_entropy(outputs, targets[:, 0]) + F.cross_entropy(outputs, targets[:, 1])

    both = torch.stack([LABELS, LABELS], dim=1)
    first_only = torch.stack([LABELS, torch.full_like(LABELS, -100)], dim=1)
    two_heads = problem(loss=two_terms, train=both, test=first_only)
    assert "only ignored labels" in offbeat.simulate(AsyncSGD(), two_heads, **settings()).error


class Masked(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs.softmax(1))


def test_a_mask_of_minus_infinity_is_not_taken_for_bad_data():
    def run_with(value, **options):
        inputs = torch.cat([3 * INPUTS, torch.full((96, 1), value)], dim=1)
        test = Split(inputs.nan_to_num(-1e9, -1e9, -1e9), LABELS)
        masked = replace(problem(inputs), model_factory=partial(Masked, 5, 4), test=test)
        return offbeat.simulate(AsyncSGD(), masked, **settings(**options))

    assert_trained_on(run_with(-torch.inf))
    too_fast = partial(torch.optim.SGD, lr=torch.inf)
    assert "lower the learning rate" in run_with(-torch.inf, optimizer=too_fast).error
    assert "NaN or infinity" in run_with(torch.inf).error
