"""Runs use fused convolutions by default, and record that they did."""

import dataclasses
import json
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.engine.recording.journal import FUSED_CONV, JournalError
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.problems import Split, Supervised
from offbeat.replicas import group_experiments
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.tensors import conv_pool
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run

pytest.importorskip("offbeat.tensors._conv_pool")


def network():
    layers = [nn.Conv2d(2, 5, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(45, 3)]
    return nn.Sequential(*layers)


def problem(factory=network):
    images = torch.randn(96, 2, 8, 8, generator=torch.Generator().manual_seed(0))
    data = Split(images, torch.arange(96) % 3)
    return Supervised(
        model_factory=factory, train=data, test=data, loss_function=F.cross_entropy, batch_size=8
    )


SHORT = {
    "cluster": offbeat.Cluster(workers=2),
    "budget": offbeat.Budget(samples=64),
    "evaluate_every": 64,
}


def test_fusion_changes_only_rounding_and_leaves_the_users_model_alone(tmp_path):
    torch.manual_seed(0)
    model = network()
    own = problem(lambda: model)
    fused = offbeat.simulate(AsyncSGD(), own, **SHORT, directory=tmp_path)
    pooled = offbeat.simulate(AsyncSGD(), own, **SHORT, evaluator="pool")
    plain = offbeat.simulate(AsyncSGD(), own, **SHORT, fuse_conv=False)
    assert torch.equal(fused.vector, pooled.vector)
    assert not torch.equal(fused.vector, plain.vector)
    torch.testing.assert_close(fused.state_dict, plain.state_dict)
    assert fused.metrics[-1].loss == pytest.approx(plain.metrics[-1].loss, rel=1e-5)
    assert "forward" not in vars(model)
    assert (offbeat.load_run(tmp_path).fused_conv, plain.fused_conv) == (True, False)
    assert not ExperimentSetup(dataclasses.replace(fused.experiment, threads=3)).fused_conv
    assert "fuse_conv" not in (tmp_path / "experiment.yaml").read_text()

    summary = json.loads((tmp_path / "run.json").read_text())
    del summary["format"], summary["fused_conv"]  # As earlier releases wrote it.
    (tmp_path / "run.json").write_text(json.dumps(summary))
    assert not offbeat.load_run(tmp_path).fused_conv


def test_replicas_with_fused_convolutions_match_single_runs():
    rates = [partial(torch.optim.SGD, lr=lr) for lr in (0.1, 0.01)]
    first = offbeat.Experiment(method=AsyncSGD(), problem=problem(), optimizer=rates[0], **SHORT)
    experiments = [first, dataclasses.replace(first, optimizer=rates[1])]
    assert group_experiments(experiments) == [[0, 1]]
    for run in ReplicaSimulation(experiments).run_all():
        alone = offbeat.api.simulate_experiment(run.experiment)
        assert run.fused_conv
        torch.testing.assert_close(run.vector, alone.vector)
        assert run.metrics[-1].loss == pytest.approx(alone.metrics[-1].loss, rel=1e-5)


def test_a_replay_uses_the_kernels_of_its_recording(tmp_path, monkeypatch):
    method, journals = LocalSGD(local_steps=2), tmp_path / "journals"
    run = offbeat.run(method, problem(), **SHORT, directory=tmp_path)
    assert run.fused_conv
    assert torch.equal(replay_run(run.experiment, journals).vector, run.vector)
    with monkeypatch.context() as patch:
        patch.setattr(conv_pool, "LANES", 0)
        with pytest.raises(JournalError, match="reinstall offbeat with GCC or Clang"):
            replay_run(run.experiment, journals)

    (journals / FUSED_CONV).unlink()  # As earlier releases recorded it.
    plain = offbeat.api.simulate_experiment(dataclasses.replace(run.experiment, fuse_conv=False))
    assert torch.equal(replay_run(run.experiment, journals).vector, plain.vector)
    assert not torch.equal(plain.vector, run.vector)


class Own(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Conv2d(2, 4, 3, padding=1), nn.Conv2d(4, 5, 3)
        self.out = nn.Linear(45, 3)

    def forward(self, x):
        x = F.relu(F.max_pool2d(self.second(self.first(x).tanh()), 2))
        return self.out(F.dropout(x.flatten(1), 0.1, self.training))


@pytest.mark.parametrize("factory", [Own, lambda: offbeat.fuse_conv(Own())])
def test_a_models_own_forward_is_fused_alike_in_every_instance(factory, monkeypatch):
    monkeypatch.setattr("offbeat.simulator.gradients.available_cores", lambda: 2)
    fused = offbeat.simulate(AsyncSGD(), problem(factory), **SHORT, evaluator="serial")
    pooled = offbeat.simulate(AsyncSGD(), problem(factory), **SHORT, evaluator="pool")
    plain = offbeat.simulate(AsyncSGD(), problem(factory), **SHORT, fuse_conv=False)
    assert ExperimentSetup(fused.experiment).models.deferred == ["second"]
    assert (fused.fused_conv, plain.fused_conv) == (True, False)
    assert torch.equal(fused.vector, pooled.vector)
    assert not torch.equal(fused.vector, plain.vector)
    torch.testing.assert_close(fused.state_dict, plain.state_dict)


@pytest.mark.slow
def test_a_replay_defers_the_convolutions_that_its_recording_did(tmp_path):
    run = offbeat.run(LocalSGD(local_steps=2), problem(Own), **SHORT, directory=tmp_path)
    assert (tmp_path / "journals" / FUSED_CONV).read_text() == "second"
    assert torch.equal(replay_run(run.experiment, tmp_path / "journals").vector, run.vector)
