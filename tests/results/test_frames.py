"""The data frames of sweeps, comparisons and analyses share their columns."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
from pandas import DataFrame
from pandas.testing import assert_frame_equal

import offbeat
from offbeat import Budget, Cluster
from offbeat.experiments.metrics import Metrics
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.problems import Digits, LeastSquares, Split, Supervised
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.results.rows.frames import curve_rows
from offbeat.util.frames import with_numbers

PROBLEM = LeastSquares(dimension=2, batch_size=4)
SMALL = {"cluster": Cluster(workers=2), "budget": Budget(samples=32), "evaluate_every": 16}
SHARED = ["method", "seed", "cluster.workers", "optimizer.lr"]
OPTIMIZERS = [partial(torch.optim.SGD, lr=0.02, momentum=0.9), partial(torch.optim.Adam, lr=0.03)]


def settings_of(run):
    about = run.description
    return [about.label, about.seed, about.workers, about.learning_rate]


@pytest.mark.parametrize(
    "over",
    [
        {"delay": [0]},
        {"cluster": [Cluster(workers=1), Cluster(workers=2)], "optimizer": OPTIMIZERS},
        {"method": [AsyncSGD(), LocalSGD(local_steps=2)], "seed": [3, 4]},
        {("cluster.workers", "optimizer.lr"): [(1, 0.01), (2, 0.02)]},
    ],
)
def test_frames_have_the_settings_and_metrics_of_each_run(over, tmp_path):
    rows = offbeat.run_sweep(AsyncSGD(), PROBLEM, over, tmp_path, **SMALL)
    runs = list(rows.runs)
    names = ["loss", "train_loss", "epoch"]
    expected = [[settings_of(r) + [m[name] for name in names] for m in r.metrics] for r in runs]
    for result in (rows, load_sweep(tmp_path), offbeat.compare_runs(rows)):
        finals = result.to_dataframe()[SHARED + names].to_numpy().tolist()
        assert finals == [curve[-1] for curve in expected]
        curves = result.to_dataframe(curves=True)[SHARED + names].to_numpy().tolist()
        assert curves == [row for curve in expected for row in curve]


def test_the_optimizer_column_omits_a_rate_that_did_not_run():
    varying = {"optimizer": OPTIMIZERS}
    rows = offbeat.run_sweep(AsyncSGD(), PROBLEM, varying | {"optimizer.lr": [0.05]}, **SMALL)
    options = {"rates": [0.05], "seeds": [0], "tuning_seeds": [1]}
    comparison = offbeat.compare_methods([AsyncSGD()], PROBLEM, varying=varying, **options, **SMALL)
    for result in (rows, comparison):
        for frame in (result.to_dataframe(), result.to_dataframe(curves=True)):
            assert set(frame["optimizer"]) == {"SGD(momentum=0.9)", "Adam"}
            assert set(frame["optimizer.lr"]) == {0.05}


def test_a_light_sweep_has_curves_only_in_a_directory(tmp_path):
    sweep = partial(offbeat.run_sweep, AsyncSGD(), PROBLEM, {"delay": [0, 1]}, **SMALL)
    saved = sweep(directory=tmp_path, light=True)
    assert_frame_equal(saved.to_dataframe(curves=True), sweep().to_dataframe(curves=True))
    assert saved.best().to_dataframe(curves=True)["delay"].nunique() == 1
    with pytest.raises(ValueError, match="runs were deleted, since it was light"):
        sweep(light=True).to_dataframe(curves=True)


def test_a_metric_does_not_replace_a_setting_of_its_name():
    metrics = Metrics.from_dict(
        offbeat.simulate(AsyncSGD(), PROBLEM, **SMALL).metrics[0].as_dict() | {"delay": 0.5}
    )
    (row,) = curve_rows([({"delay": "4"}, [metrics])])
    assert (row["delay"], row["metric.delay"]) == ("4", 0.5)


@pytest.mark.parametrize("split", ["test", "validation"])
def test_loss_and_accuracy_of_an_analysis_are_those_of_the_run(split):
    run = offbeat.simulate(AsyncSGD(), Digits(batch_size=8), evaluate_on=split, **SMALL)
    results = offbeat.analyze(run, metrics={"one": lambda outputs, targets: 1.0})
    (row,) = results.to_dataframe().to_dict("records")
    last = run.metrics[-1]
    assert (row["loss"], row["accuracy"]) == pytest.approx((last.loss, last.accuracy))
    assert [row["analyzed_loss"]] == results.columns()["loss"] != [row["loss"]]


@dataclass(frozen=True, kw_only=True)
class Versioned(AsyncSGD):
    version: str = "1"


@pytest.mark.parametrize("versions", [["1.1", "1.10"], ["007", "8"], ["True", "False"]])
def test_a_setting_that_is_text_stays_text(versions, tmp_path):
    over = {"method.version": versions, "delay": [0]}
    rows = offbeat.run_sweep(Versioned(), PROBLEM, over, tmp_path, **SMALL)
    options = {"varying": over, "tune": "none", "seeds": [0]}
    comparison = offbeat.compare_methods([Versioned()], PROBLEM, **options, **SMALL)
    effects = [offbeat.effect(each, "method.version") for each in (rows, comparison)]
    for result in (rows, load_sweep(tmp_path), comparison, *effects):
        assert result.to_dataframe()["method.version"].tolist() == versions
    assert rows.to_dataframe()["delay"].tolist() == [0, 0]


def test_values_of_unknown_type_are_not_merged():
    frame = DataFrame({"version": ["1.1", "1.10"], "delay": ["0", "8"]})
    converted = with_numbers(frame, frame.columns, numeric=True, texts=None)
    assert converted.to_dict("list") == {"version": ["1.1", "1.10"], "delay": [0, 8]}


def test_a_metric_with_a_taken_name_has_one_column_in_all_frames():
    names = ["error", "seed", "rate", "delay"]
    data = Split(torch.eye(8), torch.arange(8))
    problem = Supervised(
        model_factory=partial(torch.nn.Linear, 8, 8),
        train=data,
        test=data,
        loss_function=torch.nn.functional.cross_entropy,
        batch_size=4,
        metrics=dict.fromkeys(names, lambda outputs, targets: 0.25),
    )
    over = {"delay": [0]}
    options = {"varying": over, "tune": "none", "seeds": [0]}
    comparison = offbeat.compare_methods([AsyncSGD()], problem, **options, **SMALL)
    for result in (offbeat.run_sweep(AsyncSGD(), problem, over, **SMALL), comparison):
        for frame in (result.to_dataframe(), result.to_dataframe(curves=True)):
            assert (frame[[f"metric.{name}" for name in names]] == 0.25).all(axis=None)
        assert (result.to_dataframe(curves=True)["error"] == 0.25).all()
