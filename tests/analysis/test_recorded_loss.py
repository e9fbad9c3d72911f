"""`analyze` measures the loss that a run has minimized, and warns if that has changed."""

from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.analysis import Settings, analyze, path_between
from offbeat.cli import main
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares, Objective, Split, Supervised

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
TRACE = Settings(measures=("trace",), probes=2, samples=8)


class Noise(nn.Module):
    def forward(self, inputs):
        return inputs + 0.1 * torch.randn_like(inputs)


def network(layer=nn.Identity):
    return nn.Sequential(nn.Linear(4, 3), layer())


def train(problem=None, kind=TensorDataset, **changes):
    data = kind(X, Y)
    defaults = {"model_factory": network, "loss_function": F.cross_entropy, "batch_size": 8}
    return offbeat.simulate(
        AsyncSGD(),
        problem or Supervised(train=data, test=data, **defaults | changes),
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=128),
        evaluate_every=128,
        evaluator="serial",
        seed=11,
    )


def edited(run, **changes):
    problem = replace(run.experiment.problem, **changes)
    return replace(run, experiment=replace(run.experiment, problem=problem))


@pytest.mark.parametrize(
    ("layer", "changes", "loss"),
    [
        (nn.ReLU, {"model_factory": partial(network, nn.GELU)}, "test"),
        (nn.Identity, {"train": TensorDataset(2 * X, Y)}, "training"),
        (nn.Identity, {"penalty": lambda model: model[0].weight.square().sum()}, "training"),
        (partial(nn.BatchNorm1d, 3), {"test": TensorDataset(X + 1, Y)}, "test"),
        (Noise, {"test": TensorDataset(-X, Y)}, "test"),
    ],
)
def test_only_an_edited_problem_gets_a_warning(layer, changes, loss):
    run = train(model_factory=partial(network, layer))
    assert not analyze(run, TRACE).notes
    with pytest.warns(UserWarning, match=f"has changed .* now has {loss} loss") as caught:
        assert analyze(edited(run, **changes), TRACE).notes == [str(caught[0].message)]


@pytest.mark.parametrize("kind", [TensorDataset, Split])
@pytest.mark.parametrize(
    "changes",
    [
        {"loss_function": partial(F.cross_entropy, reduction="sum")},
        {"model_factory": partial(network, partial(nn.BatchNorm1d, 3, track_running_stats=False))},
    ],
)
def test_a_loss_that_depends_on_the_batch_size_is_no_change(kind, changes):
    run = train(kind=kind, **changes)
    assert not analyze(run, replace(TRACE, batch_size=32)).notes


def test_a_split_that_no_longer_fits_does_not_stop_the_analysis():
    with pytest.warns(UserWarning, match="cannot check whether the run's test loss"):
        assert analyze(edited(train(), test=TensorDataset(X[:, :2], Y)), TRACE).trace


@pytest.mark.slow
def test_the_command_names_the_changed_run_once(tmp_path, capsys):
    edited(train(LeastSquares()), noise=3.0).save(tmp_path / "old")
    options = ["--measures", "slice", "--out", str(tmp_path / "out")]
    assert main(["analyze", str(tmp_path / "old"), *options]) == 0
    printed = capsys.readouterr().err
    assert printed.count("has changed") == printed.count("old: the code or data has changed") == 1


def test_the_penalty_counts_once_and_only_on_the_training_split():
    run = train(penalty=lambda model: sum(p.square().sum() for p in model.parameters()) / 2)
    bare, penalty = replace(edited(run, penalty=None), metrics=[]), run.vector.square().sum() / 2
    settings = replace(TRACE, batch_size=3)
    found, without = analyze(run, settings), analyze(bare, settings)
    assert found.loss == pytest.approx(without.loss + penalty.item())
    assert found.trace.value == pytest.approx(without.trace.value + len(run.vector))
    assert path_between(run, run, settings).losses[0] == pytest.approx(found.loss)
    held_out = replace(settings, split="test")
    assert analyze(run, held_out).summary() == analyze(bare, held_out).summary()


def test_an_objective_without_data_has_no_noise_scale_and_no_false_warning():
    run = train(Objective(function=lambda x: x @ x, start=torch.ones(3), noise=0.1))
    found = analyze(run, replace(TRACE, measures=("trace", "noise")))
    assert found.trace.value == pytest.approx(6)
    assert found.notes == ["skipped noise: it needs at least two samples"]
