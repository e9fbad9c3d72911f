"""Losses whose scale depends on the batch size rank nothing."""

from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD, LocalSGD
from offbeat.problems import Split, Supervised
from offbeat.results.reading.sweep_files import load_sweep

X = torch.randn(128, 6, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].clone())
SIZE = "problem.batch_size"
SIZES = {SIZE: [4, 16]}
REASON = "losses cannot be compared across these batch sizes"
SETTINGS = {
    "cluster": offbeat.Cluster(workers=2),
    "budget": offbeat.Budget(samples=128),
    "evaluate_every": 64,
}


def matching(outputs, targets):
    return F.cross_entropy(outputs @ targets.T, torch.arange(len(outputs)))


def problem_of(loss=matching, **options):
    parts = {"train": DATA, "test": DATA, "batch_size": 4, "metrics": {"mse": F.mse_loss}}
    return Supervised(model_factory=partial(nn.Linear, 6, 3), loss_function=loss, **parts | options)


def compare(problem, *others, **options):
    options = {"varying": SIZES, "tune": "none", "seeds": [0]} | options
    return offbeat.compare_methods([AllReduceSGD(), *others], problem, **SETTINGS | options)


def test_a_comparison_names_no_winner_and_says_why():
    result = compare(problem_of(), LocalSGD(local_steps=2))
    assert result.answer.startswith("No row is ranked first by the loss")
    assert REASON in result.answer
    assert REASON in result.table().note
    with pytest.raises(ValueError, match=REASON):
        offbeat.effect(result, SIZE, on="loss")
    assert len(offbeat.effect(result, SIZE, on="mse").to_dataframe()) == 4
    assert len(offbeat.effect(result, "method", on="loss").to_dataframe()) == 4
    assert "ranked first" not in offbeat.compare_runs(result, target="mse<=1").answer
    timed = offbeat.compare_runs(result, target="loss<=2.5")
    assert timed.answer.startswith("No row is ranked first by the loss")


def test_a_mean_over_samples_is_ranked_even_if_the_data_varies_too():
    tests = [Split(X, factor * X[:, :3]) for factor in (1, 5)]
    result = compare(problem_of(F.mse_loss), varying=SIZES | {"problem.test": tests})
    assert REASON not in result.answer
    assert "ends with the best" in result.answer


def test_a_sweep_says_why_it_selects_no_batch_size(tmp_path):
    over = SIZES | {"optimizer.lr": [0.01, 0.1]}
    sweep = partial(offbeat.run_sweep, AllReduceSGD(), problem_of(), over, tmp_path, **SETTINGS)
    for rows in (sweep(), sweep()):  # The second is read from its directory.
        assert REASON in rows.table().note
        with pytest.raises(ValueError, match=REASON):
            rows.best(SIZE)
        assert len(rows.best("optimizer.lr")) == len(rows.best(SIZE, by="min mse")) == 2
    with pytest.raises(ValueError, match=REASON):
        offbeat.effect(tmp_path, SIZE, on="loss")
    over[SIZE] = [4]
    assert REASON not in sweep().table().note


def test_the_last_sample_of_a_hold_out_does_not_prevent_tuning():
    targets = X[:, :3].clone()
    held = problem_of(validation=5 / 128).data().indices
    targets[max(set(range(128)) - set(held.tolist()))] = 3
    problem = problem_of(F.mse_loss, train=TensorDataset(X, targets), validation=5 / 128)
    assert compare(problem, varying=None, tune="grid", over=SIZES, rates=[0.1]).runs


def test_the_batch_size_is_tuned_only_by_another_metric():
    tune = partial(compare, problem_of(), varying=None, tune="grid", over=SIZES, rates=[0.1])
    with pytest.raises(ValueError, match=f"cannot tune {SIZE}: {REASON}"):
        tune()
    assert SIZE in tune(target="mse<=1", tune_for="final").entries[0].tuned


def normalized():
    hidden = [(nn.Linear(width, 32), nn.BatchNorm1d(32), nn.ReLU()) for width in (6, 32, 32)]
    return nn.Sequential(*sum(hidden, ()), nn.Linear(32, 3))


@pytest.mark.parametrize("loss", [F.mse_loss, matching])
def test_batch_norm_statistics_from_small_batches_are_no_dependence(loss, tmp_path):
    problem = replace(problem_of(loss), model_factory=normalized)
    rows = offbeat.run_sweep(AllReduceSGD(), problem, SIZES, tmp_path, **SETTINGS)
    small, large = (run.metrics[0].loss for run in rows.runs)
    assert small != pytest.approx(large, rel=0.02)
    for result in (rows, load_sweep(tmp_path), offbeat.compare_runs(rows)):
        assert (REASON in result.table().note) == (loss is matching)
