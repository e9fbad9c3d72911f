"""A gradient that is accumulated over micro-batches equals that of one pass."""

from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, IterableDataset

import offbeat
from offbeat.calibration.steps import Trainer
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.testing import small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.layers import CLASSES, DENSE, FEATURES, around, case

SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=96)}


class Limited(nn.Linear):
    """A model that has memory for four samples."""

    def __init__(self):
        super().__init__(6, 3)

    def forward(self, inputs):
        assert len(inputs) <= 4 or not torch.is_grad_enabled(), "out of memory"
        return super().forward(inputs)


class Noisy(Dataset):
    def __len__(self):
        return len(CLASSES)

    def __getitem__(self, index):
        return FEATURES[index] + 0.1 * torch.randn(6), CLASSES[index]


class Stream(IterableDataset):
    def __len__(self):
        return len(CLASSES)

    def __iter__(self):
        return zip(FEATURES, CLASSES, strict=True)


def trained(problem, method=None, **settings):
    run = offbeat.simulate(method or AllReduceSGD(), problem, **SETTINGS | settings)
    assert run.error is None
    return run


def assert_equals_one_pass(problem, method=None, **settings):
    found = trained(replace(problem, batch_size=12, micro_batch_size=5), method, **settings)
    expected = trained(replace(problem, batch_size=12), method, **settings)
    torch.testing.assert_close(found.vector, expected.vector)
    assert found.metrics[-1].steps == expected.metrics[-1].steps
    assert found.metrics[-1].loss == pytest.approx(expected.metrics[-1].loss, rel=1e-5)


@pytest.mark.parametrize("name", ["activations", "class weights", "regression", "penalty"])
def test_every_loss_gives_the_gradient_of_one_pass(name):
    assert_equals_one_pass(DENSE[name], optimizer=partial(torch.optim.Adam, lr=0.01, eps=1e-4))


@pytest.mark.parametrize("method", [AsyncSGD(), LocalSGD(local_steps=2)])
def test_other_methods(method):
    assert_equals_one_pass(case(around), method)


def test_a_stream():
    assert_equals_one_pass(replace(case(around), train=Stream()))


@pytest.mark.parametrize("settings", [{}, {"full_batch": True}, {"track": ["gradient_norm"]}])
def test_no_training_pass_is_larger(settings):
    problem = replace(case(Limited), batch_size=12, micro_batch_size=4)
    assert trained(problem, **settings).metrics[-1].samples == 96


def test_calibration_takes_the_same_passes():
    problem = replace(case(Limited), micro_batch_size=4)
    setup = ExperimentSetup(small_experiment(AllReduceSGD(), problem=problem))
    times = Trainer(setup, 0).step()
    assert 0 < times.backward < times.gradient


def test_batch_norm_sees_one_pass_at_a_time():
    def model():
        return around(nn.BatchNorm1d(6))

    data = offbeat.problems.Split(FEATURES[:2].repeat(12, 1), CLASSES[:2].repeat(12))
    problem = replace(case(model), train=data, batch_size=12)
    whole, parts = trained(problem), trained(replace(problem, micro_batch_size=4))
    assert not torch.allclose(whole.vector, parts.vector, atol=1e-4)


def test_a_size_above_the_batch_changes_nothing():
    problem = case(around)
    assert torch.equal(
        trained(replace(problem, micro_batch_size=9)).vector, trained(problem).vector
    )


def test_a_summed_loss_is_refused_and_the_advice_gives_its_gradient():
    summed = case(around, loss=partial(F.cross_entropy, reduction="sum"))
    with pytest.raises(ValueError, match="use reduction='mean', and multiply that loss by 6"):
        trained(replace(summed, micro_batch_size=3))
    advised = case(around, loss=lambda outputs, targets: 6 * F.cross_entropy(outputs, targets))
    found = trained(replace(advised, micro_batch_size=3))
    torch.testing.assert_close(found.vector, trained(summed).vector)


def test_a_bad_size_is_refused():
    with pytest.raises(ValueError, match="micro_batch_size is 0"):
        replace(case(around), micro_batch_size=0)


@pytest.mark.slow
def test_reading_processes_change_no_sample():
    problem = replace(case(around), train=Noisy(), batch_size=12, micro_batch_size=4)
    assert torch.equal(trained(replace(problem, num_workers=1)).vector, trained(problem).vector)


def test_a_sweep_accumulates():
    problem = replace(case(around), micro_batch_size=4)
    base = small_experiment(AllReduceSGD(), problem=problem)
    rows = offbeat.run_sweep(base, over={"seed": [base.seed, 1, 2, 3]})
    assert rows[0].loss == offbeat.simulate(base).metrics[-1].loss


@pytest.mark.slow
def test_a_real_run_equals_the_simulation(tmp_path):
    problem = replace(case(Limited), batch_size=12, micro_batch_size=4)
    run = offbeat.run(AllReduceSGD(), problem, directory=tmp_path, **SETTINGS)
    torch.testing.assert_close(run.vector, trained(problem).vector)
