"""Gradient clipping and the outer warm-up, against plain PyTorch loops."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.api import run_experiment
from offbeat.cli import main
from offbeat.experiments.serialization import to_config
from offbeat.methods import (
    AllReduceSGD,
    AsyncSGD,
    DiLoCo,
    LocalSGD,
    RingAllReduceSGD,
    SlowMo,
    SparseLoCo,
    StreamingDiLoCo,
    SyncSGD,
)
from offbeat.replicas.grouping import can_share
from offbeat.tensors.clipping import clip_gradient
from offbeat.tensors.parameters import SparseVector
from offbeat.testing import check_resume, simulated, small_experiment
from offbeat.testing.experiments import Quadratic
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run
from tests.support.power_sgd_ranks import STEPS, experiment
from tests.support.runtime import may_share

NORM, H = 1.3, 3


def plain_loop(planned, *, clip=None, is_local=False, warmup=STEPS):
    """Train as a DDP script does, or with local steps and an outer Nesterov step after `warmup`."""
    setup = ExperimentSetup(planned)
    models = [setup.models.make() for _ in setup.workers]
    optimizers = [planned.optimizer(model.parameters()) for model in models]
    theta = nn.Parameter(setup.initial.clone())
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    norms = []
    for step in range(STEPS):
        for rank, model in enumerate(models):
            inputs, targets = setup.data.train.batch(setup.batches[rank].indices(step))
            model.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            if clip == "worker":
                norms.append(clip_grad_norm_(model.parameters(), NORM))
        for copies in () if is_local else zip(*(m.parameters() for m in models), strict=True):
            mean = torch.stack([p.grad for p in copies]).mean(0)
            for p in copies:
                p.grad = mean.clone()
        for model, optimizer in zip(models, optimizers, strict=True):
            if clip == "mean":
                norms.append(clip_grad_norm_(model.parameters(), NORM))
            optimizer.step()
        if (step + 1) % H == 0:
            mean = torch.stack([parameters_to_vector(m.parameters()) for m in models]).mean(0)
            if step < warmup * H:
                theta.data = mean.detach()
            else:
                theta.grad = (theta - mean).detach()
                outer.step()
            for model in models:
                vector_to_parameters(theta.detach().clone(), model.parameters())
    assert not clip or min(norms) < NORM < max(norms)
    return theta.detach()


@pytest.mark.parametrize(
    ("method", "clip_mean", "loop"),
    [
        (AllReduceSGD(), False, {"clip": "worker"}),
        (AllReduceSGD(), True, {"clip": "mean"}),
        (AllReduceSGD(min_workers=1), True, {"clip": "mean"}),
        (RingAllReduceSGD(), True, {"clip": "mean"}),
        (SyncSGD(), True, {"clip": "mean"}),
        (SlowMo(inner=AllReduceSGD(), beta=0, buffers="keep"), True, {"clip": "mean"}),
        (LocalSGD(local_steps=H), True, {"clip": "worker", "is_local": True}),
        (
            DiLoCo(local_steps=H, outer_warmup=2),
            False,
            {"clip": "worker", "is_local": True, "warmup": 2},
        ),
    ],
)
def test_clipped_run_equals_a_plain_loop(method, clip_mean, loop):
    planned = replace(experiment(1), method=method, clip_norm=NORM, clip_mean=clip_mean)
    expected = plain_loop(planned, **loop)
    torch.testing.assert_close(simulated(planned).vector, expected, rtol=0, atol=1e-12)


def test_a_sparse_gradient_stays_sparse_and_a_half_precision_norm_does_not_overflow():
    sparse = SparseVector(size=5, indices=torch.tensor([1, 3]), values=torch.tensor([3.0, 4.0]))
    torch.testing.assert_close(clip_gradient(sparse, 1.0).values, torch.tensor([0.6, 0.8]))
    large = torch.full((4,), 6e4, dtype=torch.float16)
    assert clip_gradient(large, 2000.0).tolist() == pytest.approx([1000] * 4, rel=1e-3)


@pytest.mark.parametrize(
    ("method", "clip_mean"),
    [(AllReduceSGD(), True), (DiLoCo(local_steps=2, outer_warmup=1), False)],
)
def test_clipped_real_run_equals_its_replay_and_its_simulation(method, clip_mean, tmp_path):
    problem = Quadratic(dimension=64)
    planned = small_experiment(
        method, workers=2, steps=6, problem=problem, clip_norm=0.1, clip_mean=clip_mean
    )
    run = run_experiment(planned, directory=tmp_path)
    assert run.vector.equal(replay_run(planned, tmp_path / "journals").vector)
    assert run.vector.equal(simulated(planned).vector)
    assert 0 < run.vector.norm() < 0.05


def test_clip_norm_prevents_batched_simulation_and_clip_mean_parameter_sharing():
    planned = small_experiment(AllReduceSGD(), workers=2, evaluator="auto")
    assert can_share([planned] * 2)
    assert not can_share([replace(planned, clip_norm=1.0)] * 2)
    wide = replace(experiment(1).problem, model_factory=wide_network)
    planned = replace(planned, problem=wide)
    assert may_share(ExperimentSetup(replace(planned, clip_norm=1.0)))
    assert not may_share(ExperimentSetup(replace(planned, clip_norm=1.0, clip_mean=True)))


def wide_network():
    return nn.Sequential(nn.Flatten(), nn.Linear(32, 10_000), nn.Linear(10_000, 3)).double()


def test_clipping_options_reach_the_run_and_their_defaults_are_not_saved(tmp_path):
    command = "simulate --method AllReduceSGD --workers 2 --budget.samples 64 --clip_norm 0.1"
    assert main([*command.split(), "--clip_mean", "--out", str(tmp_path)]) == 0
    settings = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
    run = offbeat.simulate(AllReduceSGD(), clip_norm=0.1, clip_mean=True, **settings)
    assert run.vector.equal(offbeat.load_run(tmp_path).vector)
    for method in (DiLoCo(), StreamingDiLoCo(), SparseLoCo()):
        saved = str(to_config(small_experiment(method)))
        assert "clip" not in saved
        assert "outer_warmup" not in saved


@pytest.mark.parametrize(
    ("method", "settings", "message"),
    [
        (AsyncSGD(), {"clip_norm": 0.0}, "clip_norm is 0; it must be positive"),
        (AsyncSGD(), {"clip_norm": float("nan")}, "clip_norm is nan"),
        (AllReduceSGD(), {"clip_mean": True}, "clip_mean requires clip_norm"),
        (SyncSGD(servers=2), {"clip_norm": 1.0, "clip_mean": True}, "split across 2 servers"),
        (SparseLoCo(outer_warmup=-1), {}, "outer_warmup is -1"),
    ],
)
def test_invalid_clipping_and_warmup_settings_are_rejected(method, settings, message):
    with pytest.raises(ValueError, match=message):
        small_experiment(method, **settings)


def final(method, steps):
    return simulated(small_experiment(method, steps=steps, momentum=0.5)).vector


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "averaging", "steps"),
    [
        (SparseLoCo(local_steps=4, outer_lr=0.5, outer_warmup=2), LocalSGD(local_steps=4), 11),
        (
            StreamingDiLoCo(local_steps=4, overlap=1, outer_warmup=2),
            StreamingDiLoCo(local_steps=4, overlap=1, outer_lr=1.0, outer_momentum=0.0),
            10,
        ),
    ],
)
def test_outer_warmup_equals_plain_averaging_until_it_ends(method, averaging, steps):
    assert (final(method, steps) - final(averaging, steps)).abs().max() < 1e-12
    assert (final(method, steps + 1) - final(averaging, steps + 1)).abs().max() > 1e-4
    check_resume(method)


@pytest.mark.slow
def test_a_large_gradient_is_clipped_accurately_and_a_smaller_one_keeps_its_bits():
    large = torch.randn(12_000_000, generator=torch.Generator().manual_seed(0))
    assert clip_gradient(large, 1.0).double().norm().item() == pytest.approx(1, abs=2e-5)
    small = large[:4_000_000]
    assert torch.equal(clip_gradient(small, 1.0), small * (1.0 / (small.norm() + 1e-6)))
