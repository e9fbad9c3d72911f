"""`analyze` computes new metrics of saved models, and builds them from a given problem."""

import math
from dataclasses import fields, replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.analysis import Settings
from offbeat.methods import SGD
from offbeat.problems import CSV, Split, Supervised, evaluate_model
from offbeat.report.analysis import Results, measuring
from offbeat.report.analysis.figures import analysis_exhibits

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SETTINGS = {
    "cluster": offbeat.Cluster(workers=1),
    "budget": offbeat.Budget(samples=32),
    "evaluate_every": 32,
}


class Counts:
    def __init__(self, classes=3):
        self.counts = torch.zeros(classes)

    def update(self, outputs, targets):
        self.counts += outputs.argmax(1).bincount(minlength=len(self.counts))

    def compute(self):
        return self.counts


class Hooked(Supervised):
    """Its loss reads the output of the last forward pass."""

    def model(self):
        model = super().model()
        model.register_forward_hook(lambda _, inputs, output: vars(self).update(last=output))
        return model

    def loss(self, outputs, targets):
        return F.cross_entropy(outputs + self.last, targets)


METRICS = {"count": Counts(), "peak": lambda outputs, targets: outputs.amax(1).mean()}


def problem(kind=Supervised, **changes):
    defaults = {
        "model_factory": lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)),
        "train": TensorDataset(X[:40], Y[:40]),
        "test": TensorDataset(X[40:], Y[40:]),
        "loss_function": F.cross_entropy,
    }
    return kind(batch_size=8, **defaults | changes)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("sweep")
    offbeat.run_sweep(SGD(), problem(), {"delay": [0, 2], "seed": [0, 1]}, path, **SETTINGS)
    return path


@pytest.mark.parametrize(
    ("changes", "split"),
    [
        ({}, "validation"),
        ({"kind": Hooked}, "test"),
        (
            {
                "test": list(zip(X[40:], Y[40:], strict=True)),
                "loss_function": partial(F.cross_entropy, ignore_index=1),
            },
            "test",
        ),
    ],
)
def test_metrics_equal_those_that_the_run_recorded(changes, split):
    run = offbeat.simulate(
        SGD(), problem(metrics=METRICS, **changes), evaluate_on=split, **SETTINGS
    )
    found = offbeat.analyze(run, metrics=METRICS)
    columns, recorded = found.columns(), run.metrics[-1].extra
    assert list(columns) == ["peak", "count_0", "count_1", "count_2", "loss", "parameter_norm"]
    assert {name: columns[name][0] for name in recorded} == pytest.approx(recorded, rel=1e-5)
    assert f"{split} count_2" in found.table()
    assert f"whole {split} split" in found.table_note


def test_metrics_of_a_directory_are_saved_plotted_and_paired(directory, tmp_path):
    metrics = METRICS | {"undefined": lambda outputs, targets: math.inf}
    found = offbeat.analyze(directory, problem=problem(), metrics=metrics, measures="path")
    assert not found.notes
    assert found.paths
    found.save(tmp_path)
    loaded, peaks = Results.load(tmp_path), found.to_dataframe().groupby("delay")["peak"].mean()
    assert loaded.columns() == found.columns()
    chart = analysis_exhibits(loaded).charts["peak"]
    assert [mark.mean for mark in chart.panels[0].series[0].marks] == pytest.approx([*peaks])
    assert "whole test split" in chart.caption
    estimate = offbeat.effect(tmp_path, "delay", "peak").to_dataframe()["estimate"][1]
    assert estimate == pytest.approx(peaks[2] - peaks[0])


def test_metrics_of_a_table_are_in_the_units_of_its_target(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text("x,y\n" + "".join(f"{x},{1e9 + 50 * x}\n" for x in X[:, 0].tolist()))
    run = offbeat.simulate(SGD(), CSV(path=path, target="y"), **SETTINGS)
    metrics = {"mae": F.l1_loss, "mean": lambda outputs, targets: outputs.mean()}
    columns = offbeat.analyze(run, metrics=metrics).columns()
    assert columns["mae"] == pytest.approx([run.metrics[-1]["mae"]], rel=1e-5)
    assert columns["mean"] == pytest.approx([1e9], abs=100)


def test_a_function_sees_the_whole_split_whatever_holds_it(directory):
    metrics = {"samples": lambda outputs, targets: len(targets)}
    for test in Split(X[40:], Y[40:]), list(zip(X[40:], Y[40:], strict=True)):
        found = offbeat.analyze(directory, problem=problem(test=test), metrics=metrics)
        assert {member.metrics["samples"] for member in found.members.values()} == {len(X) - 40}
        assert "batch" not in found.table_note + "".join(found.notes)


def test_an_effect_warns_of_models_that_lost_their_loss(directory, tmp_path):
    found = offbeat.analyze(directory, problem=problem(test=TensorDataset(-X, Y)), metrics=METRICS)
    assert "problem=" not in "".join(found.notes)
    found.save(tmp_path)
    for results in (found, tmp_path):
        text = " ".join(repr(offbeat.effect(results, "delay", "peak")).split())
        assert "in 4 of 4 runs, the final model no longer has its recorded loss" in text


def test_a_diverged_run_does_not_set_the_scale_of_a_figure():
    run = offbeat.simulate(SGD(), problem(), **SETTINGS)
    failed = replace(run, error="diverged: the loss grew", vector=1e3 * run.vector)
    found = offbeat.analyze({"good": run, "bad": failed}, metrics=METRICS)
    marks = analysis_exhibits(found).charts["peak"].panels[0].series[0].marks
    assert [m.mean for m in marks if math.isfinite(m.mean)] == found.columns()["peak"][:1]


def test_another_problem_is_noticed_and_does_not_change_the_run():
    run = offbeat.simulate(SGD(), own := problem(), **SETTINGS)
    other = replace(own, test=TensorDataset(-X, Y))
    assert "data has changed" in offbeat.analyze(run, problem=other, measures="path").notes[0]
    assert run.experiment.problem is own


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"problem": None}, r"built in Python .* analyze\(\.\.\., problem=\.\.\.\)"),
        ({"problem": problem}, "problem is .*; pass a problem"),
        ({"measures": []}, r"measures must list some of .* metrics=\.\.\."),
        ({"metrics": "f1"}, "metrics is 'f1'; pass a dict"),
        ({"metrics": {"f1": 3}}, "^metric 'f1' must be a function"),
        ({"metrics": {"f1": Counts}}, "is the class Counts; pass an instance"),
        ({"metrics": {"trace": Counts()}}, "'trace' has the name of a column"),
        ({"metrics": {"delay": Counts()}}, "'delay' has the name of a column"),
    ],
)
def test_invalid_arguments_are_refused(directory, arguments, message):
    with pytest.raises(ValueError, match=message):
        offbeat.analyze(directory, **{"problem": problem()} | arguments)


@pytest.mark.parametrize(
    ("metrics", "message"),
    [
        ({"a": Counts(101)}, "'a' has 101 values, but the limit is 1 to 100"),
        ({"a": Counts(), "a_1": METRICS["peak"]}, "'a' gives a second 'a_1'"),
    ],
)
def test_values_per_class_are_limited_and_replace_no_metric(metrics, message):
    own = problem(metrics=metrics)
    with pytest.raises(ValueError, match=message):
        evaluate_model(own, own.model(), own.data().test)


def test_the_typed_keywords_are_the_settings():
    assert list(measuring._Keywords.__annotations__) == [each.name for each in fields(Settings)]
