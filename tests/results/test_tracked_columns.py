"""Tracked columns and suboptimality in targets, tuning, tables and plots."""

from dataclasses import replace

import pytest
import torch
from matplotlib.figure import Figure

import offbeat
from offbeat import compare_methods
from offbeat.methods import AllReduceSGD
from offbeat.problems import Objective
from offbeat.results.rows.target import Target


@pytest.mark.parametrize(
    ("metric", "mode", "threshold"),
    [
        ("gradient_norm", "min", "0.5"),
        ("worker_loss", "min", "0.5"),
        ("worker_accuracy", "max", "50%"),
        ("worst_worker_accuracy", "max", "50%"),
    ],
)
def test_direction_and_unit(metric, mode, threshold):
    target = Target.parse(f"{metric}=0.5")
    assert (target.mode, target.threshold) == (mode, threshold)


def test_suboptimality_is_minimized_and_plots_on_a_log_scale_unless_it_is_clearly_negative():
    experiment = offbeat.Experiment(
        method=AllReduceSGD(),
        problem=Objective(function=lambda x: x @ x, start=torch.ones(2), noise=0, optimum=[0, 0]),
        cluster=offbeat.Cluster(workers=2),
        optimizer=torch.optim.SGD,
        budget=offbeat.Budget(samples=4),
        track=["workers"],
    )
    result = compare_methods(
        [AllReduceSGD()], experiment, rates=[0.1, 0.5], target="suboptimality", seeds=[0]
    )
    assert result.entries[0].runs[0].metrics[-1]["suboptimality"] == 0
    assert "worker_loss" in result.summary.own
    assert result.plot(ax=Figure().add_subplot()).get_yscale() == "log"
    for optimum, scale in [([0, 0], "log"), ([0.5, 0], "linear")]:
        problem = replace(experiment.problem, optimum=optimum)
        rows = offbeat.run_sweep(experiment, problem, {"optimizer.lr": [0.01, 0.5]})
        assert offbeat.plot(rows, "suboptimality", x="samples").axes[0].get_yscale() == scale
        # A log scale would hide a final value of zero, which is the best one.
        assert offbeat.plot(rows, "suboptimality").axes[0].get_yscale() == "linear"
