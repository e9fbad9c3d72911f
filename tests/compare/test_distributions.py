"""With Optuna, a setting in `over` may have a distribution in place of its values."""

import numpy as np
import pytest
from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution
from scipy.stats import loguniform

import offbeat
from offbeat.methods import LocalSGD
from offbeat.problems import LeastSquares
from offbeat.report.runs.tuning import tuning_chart
from offbeat.results.reading.rankings import rankings
from tests.support.comparisons import models
from tests.support.comparisons import trained as trained

DECAY = "optimizer.weight_decay"
OVER = {
    DECAY: FloatDistribution(1e-5, 0.1, log=True),
    "optimizer.momentum": FloatDistribution(0.1, 0.7, step=0.1),
    "method.local_steps": IntDistribution(2, 8, step=2),
    "optimizer.nesterov": CategoricalDistribution([False, True]),
}


def compare(**options):
    settings = {"budget": offbeat.Budget(samples=64), "cluster": offbeat.Cluster(workers=2)}
    problem = LeastSquares(dimension=2, batch_size=4)
    return offbeat.compare_methods([LocalSGD()], problem, seeds=[0], **settings | options)


def test_distributions_are_sampled_saved_and_passed_on(trained):
    search = {"tune": "optuna", "trials": 10, "rates": [0.001, 0.1], "tuning_seeds": [7]}
    first = compare(over=OVER, directory="out", **search)
    (entry,) = first.entries
    tried = {name: {dict(trial.settings)[name] for trial in entry.trials} for name in OVER}
    assert len(tried[DECAY]) == 10
    assert 1e-5 <= min(tried[DECAY]) < 1e-3 < max(tried[DECAY]) <= 0.1
    assert tried["optimizer.momentum"] <= {0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7}
    assert tried["method.local_steps"] <= {2, 4, 6, 8}
    assert tried["optimizer.nesterov"] == {False, True}
    best = max(entry.trials, key=lambda trial: trial.score)
    assert first.tuned_experiment().optimizer.keywords["weight_decay"] == dict(best.settings)[DECAY]

    chart = tuning_chart(rankings("out")[0])
    (series,) = chart.panels[0].series
    assert (chart.kind, len(series.marks), len(series.events)) == ("scatter", 10, 1)

    trained.clear()
    again = compare(over=OVER, directory="out", **search)
    assert repr(again.entries[0].trials) == repr(entry.trials)
    assert not trained
    assert models(compare(tuned="out")) == models(first)
    linear = {"over": OVER | {DECAY: FloatDistribution(1e-5, 0.1)}, **search}
    assert models(compare(directory="out", **linear)) == models(compare(**linear))


@pytest.mark.parametrize("values", [loguniform(1e-5, 0.1), 0.1, np.float64(0.1), "0.1", {0, 0.1}])
def test_anything_else_is_refused_by_name(values):
    with pytest.raises(ValueError, match=f"{DECAY} in over have the type .*FloatDistribution"):
        compare(over={DECAY: values}, tune="optuna")


def test_only_optuna_samples_a_distribution():
    with pytest.raises(ValueError, match=f'{DECAY} in over is a distribution, which only tune="op'):
        compare(over={DECAY: OVER[DECAY]})
    with pytest.raises(ValueError, match=f"the values of {DECAY} are .*; pass a list"):
        compare(varying={DECAY: OVER[DECAY]}, tune="optuna")


def test_the_bounds_are_checked_before_any_trial(trained):
    with pytest.raises(ValueError, match="local_steps"):
        compare(over={"method.local_steps": IntDistribution(0, 1000)}, tune="optuna")
    assert not trained
