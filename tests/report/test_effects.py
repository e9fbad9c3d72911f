"""`offbeat.effect` pairs seeds within each condition, and says when it cannot."""

import json
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from matplotlib import pyplot
from scipy import stats
from torch.utils.data import TensorDataset

import offbeat
from offbeat import effect
from offbeat.charts.look import relabel_exhibits
from offbeat.methods import SGD, LocalSGD
from offbeat.problems import Supervised
from offbeat.schedule import Constant, Cosine
from offbeat.sweep import Rows
from tests.support.failures import DIVERGENCE
from tests.support.sweeps import made_up_sweep

pytestmark = pytest.mark.usefixtures("no_figure_layout")

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].argmax(1))
PROBLEM = Supervised(
    model_factory=lambda: torch.nn.Linear(4, 3),
    train=DATA,
    test=DATA,
    loss_function=F.cross_entropy,
    batch_size=4,
)
SETTINGS = {"budget": offbeat.Budget(samples=16), "evaluate_every": 16, "plain": True}
GRID = {"optimizer.lr": ["1e-2", 0.1], "delay": [8, 0, 2], "seed": range(3)}
NUMBERS = ["estimate", "lower", "upper"]


def random_sweep(over=GRID):
    rng = np.random.default_rng(0)
    names = ("accuracy", "loss", "seconds")
    return made_up_sweep(over, lambda *_: dict(zip(names, rng.uniform(0.5, 1, 3), strict=True)))


def test_each_condition_has_scipys_paired_interval_and_times_have_ratios():
    sweep = random_sweep()
    accuracy, seconds = (
        np.reshape([r.get(n) for r in sweep], (2, 3, 3)) for n in ("accuracy", "seconds")
    )
    # The seed pairs runs, and not their position.
    sweep = Rows([*sweep[:3], sweep[5], sweep[4], sweep[3], *sweep[6:]])
    frame = effect(sweep, "delay", ["accuracy", "seconds"]).to_dataframe()
    assert list(frame["delay"]) == [8, 0, 2] * 4
    found = frame[NUMBERS].to_numpy().reshape(2, 2, 3, 3)
    assert np.isnan(found[:, :, 0]).all()
    for rate, delay in [(0, 1), (1, 2)]:
        ours, theirs = accuracy[rate, [delay, 0]]
        bounds = stats.ttest_rel(ours, theirs).confidence_interval(0.9)
        np.testing.assert_allclose(found[0, rate, delay], [(ours - theirs).mean(), *bounds])
        ours, theirs = seconds[rate, [delay, 0]]
        bounds = np.exp(stats.ttest_rel(np.log(ours), np.log(theirs)).confidence_interval(0.9))
        np.testing.assert_allclose(found[1, rate, delay], [ours.mean() / theirs.mean(), *bounds])


def test_the_table_and_the_figure_show_the_estimates_verdicts_and_failures(tmp_path):
    changes = [
        lambda seed: {},
        lambda seed: {"accuracy": 0.6 + seed / 100, "shortfall": "ended off the target"},
        lambda seed: {"accuracy": 0.4 - seed / 100},
        lambda seed: {"accuracy": 0.49 + seed / 50},
        lambda seed: {"accuracy": 0.5 + 1e-8},
        lambda seed: {} if seed else {"error": DIVERGENCE},
        lambda seed: {"shortfall": "missed the target"},
    ]
    over = {"delay": range(7), "seed": range(3)}
    sweep = made_up_sweep(over, lambda delay, seed: {"accuracy": 0.5} | changes[delay](seed))
    result = effect(sweep, "delay")
    assert [" ".join(line.split()) for line in str(result).splitlines()[1:8]] == [
        "0 50.0% ± 0.0",
        "1 61.0% ± 1.0 11.0 9.3 to 12.7 higher, ended off the target",
        "2 39.0% ± 1.0 -11.0 -12.7 to -9.3 lower",
        "3 51.0% ± 2.0 1.0 -2.4 to 4.4 unclear",
        "4 50.0% ± 0.0 1e-06 1e-06 to 1e-06 unclear, within rounding",
        "5 \u2013 1 of 3 diverged",
        "6 \u2013 missed the target",
    ]
    assert "one row in ten" in result._repr_html_()
    assert effect(sweep, "delay", reference=5).to_dataframe()["estimate"].isna().all()
    (axes,) = offbeat.plot(result).axes
    pyplot.close("all")
    heights = [segment[:, 1] for segment in axes.collections[0].get_segments()[:3]]
    np.testing.assert_allclose(heights, [[9.3, 12.7], [-12.7, -9.3], [-2.4, 4.4]], atol=0.05)
    assert list(axes.lines[-1].get_ydata()) == [0, 0]
    (path,) = offbeat.export_results(result, "latex", tmp_path)
    assert "9.3 to 12.7" in path.read_text()


def test_a_ratio_on_the_other_side_of_one_from_its_interval_is_unclear():
    def fields(delay, seed):
        return {"loss": 1, "seconds": [1, 2][delay] if seed else [1000, 900][delay]}

    sweep = made_up_sweep({"delay": [0, 1], "seed": range(6)}, fields)
    line = effect(sweep, "delay", "seconds").to_dataframe().iloc[1]
    assert line["estimate"] < 1 < line["lower"]
    assert line["verdict"] == "unclear"


@pytest.mark.parametrize(
    ("over", "labels", "cells"),
    [
        ({"delay": [0, 2, 4]}, ["Mild", "Severe"], "0; Mild; Severe"),
        ({"delay": [0, 2]}, ["Mild"], "0; Mild"),
        ({"clip_norm": [1, 2], "delay": [0, 2]}, {"delay 2": "Mild"}, "1 0; 1 Mild; 2 0; 2 Mild"),
    ],
)
def test_labels_rename_the_values_in_the_table(over, labels, cells):
    exhibits = effect(random_sweep(over), "delay")._exhibits(None)
    (table,) = relabel_exhibits(exhibits, labels).tables.values()
    assert "; ".join(" ".join(row[: table.stub]) for row in table.rows) == cells


def test_two_seeds_give_no_interval():
    result = effect(random_sweep(GRID | {"seed": [0, 1]}), "optimizer.lr", reference=0.01)
    assert result.to_dataframe()[NUMBERS].count().tolist() == [3, 0, 0]
    assert "needs three shared seeds" in result._repr_html_()


def test_a_selected_setting_is_no_condition_and_the_first_value_stays_the_reference():
    def fields(rate, delay, seed):
        return {"loss": delay + ((rate == 0.1) != (delay == 8))}

    best = made_up_sweep(GRID, fields).best("optimizer.lr")
    result = effect(best, "delay")
    assert result.to_dataframe()["estimate"][1:].tolist() == [-8, -6]
    assert "optimistic" in str(result)
    assert "learning rate at the edge" in str(result)
    with pytest.raises(ValueError, match=r"was tuned; these results vary delay$"):
        effect(best, "optimizer.lr")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            {"of": "seed"},
            "'seed' names no varied setting; these results vary problem.batch_size, delay$",
        ),
        ({"of": "delay", "reference": 3}, "reference is 3; choose from 0, 4$"),
        (
            {"of": "delay", "on": "los"},
            "on is 'los'; choose from accuracy, loss, seconds; to compute",
        ),
        ({"of": "delay", "on": "seconds_to_target"}, "set a target with compare_runs"),
        ({"of": "problem.batch_size", "on": "seconds"}, 'every batch size.*on="epoch"'),
        ({"of": "delay", "results": "nowhere"}, "nowhere is no finished sweep"),
    ],
)
def test_bad_arguments(arguments, message):
    sweep = random_sweep({"problem.batch_size": [4, 8], "delay": [0, 4]})
    with pytest.raises(ValueError, match=message):
        effect(**{"results": sweep} | arguments)


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    directory = tmp_path_factory.mktemp("compared")
    return directory, offbeat.compare_methods(
        [LocalSGD()],
        PROBLEM,
        varying={"method.local_steps": [2, 1]},
        one_machine=True,
        cluster=offbeat.Cluster(workers=2),
        rates=[0.1],
        over={"optimizer.momentum": [0.5]},
        seeds=range(3),
        directory=directory,
        **SETTINGS,
    )


def test_a_row_without_a_setting_is_left_out_or_matches_each_value(compared):
    directory, comparison = compared
    two, one, alone = (entry.mean()["loss"] for entry in comparison.entries)
    for source in (comparison, directory, offbeat.compare_runs(comparison)):
        frame = effect(source, "method", "loss").to_dataframe()
        assert list(frame["method"]) == ["SGD (one machine)", "LocalSGD"] * 2
        assert list(frame["method.local_steps"]) == [2, 2, 1, 1]
        np.testing.assert_allclose(frame["estimate"][1::2], [two - alone, one - alone])
    frame = effect(comparison, "method.local_steps", "loss").to_dataframe()
    np.testing.assert_allclose(frame["estimate"], [np.nan, one - two])
    names = [entry.label for entry in offbeat.compare_runs(comparison.runs).entries]
    assert names == list(comparison.runs)


@pytest.mark.parametrize(
    ("time", "text"),
    [
        (2.5, "unclear, within one evaluation"),
        (6, "3.00 to 3.00 higher"),
        (11, "missed the target"),
    ],
)
def test_a_time_to_the_target_must_differ_by_an_evaluation(compared, time, text):
    def reaching(entry, time):
        first = entry.runs[0].metrics[-1]
        rows = [replace(first, seconds=t, loss=float(t < time)) for t in (0, 2, 2.5, 6, 8, 10)]
        return replace(entry, runs=[replace(run, metrics=rows) for run in entry.runs])

    entries = list(map(reaching, compared[1].entries, [2, time]))
    comparison = replace(compared[1], entries=entries, metric="loss", mode="min", target=0.5)
    result = effect(comparison, "method.local_steps", "seconds_to_target")
    assert text in " ".join(str(result).split())


def test_an_analysis_stores_what_was_varied_and_tuned(compared, tmp_path):
    comparison = compared[1]
    comparison = replace(
        comparison, entries=[replace(e, runs=e.runs[:1]) for e in comparison.entries]
    )
    offbeat.analyze(comparison, measures=["sensitivity"]).save(tmp_path)
    expected, found = (
        effect(r, "method", "parameter_norm").to_dataframe() for r in (comparison, tmp_path)
    )
    assert "training loss" in str(effect(tmp_path, "method", "loss")).splitlines()[0]
    assert found.iloc[:, :3].equals(expected.iloc[:, :3])
    np.testing.assert_allclose(found["estimate"], expected["estimate"], atol=1e-6)
    with pytest.raises(
        ValueError, match="requires the argument on; choose from loss, parameter_norm"
    ):
        effect(tmp_path, "method")
    saved = json.loads((tmp_path / "analysis.json").read_text())
    for member in saved["members"].values():
        assert member.pop("tuned") == {"optimizer.momentum": "0.5", "optimizer.lr": "0.1"}
        del member["varied"]
    (tmp_path / "analysis.json").write_text(json.dumps(saved))
    with pytest.raises(ValueError, match=r"cannot be paired.*run analyze again"):
        effect(tmp_path, "method", "loss")


def test_the_readers_of_a_selected_sweep_keep_the_names_of_its_settings():
    over = {"optimizer.lr": [0.01, 0.1], "schedule": [Cosine(warmup_epochs=0.1), Constant()]}
    options = {"cluster": offbeat.Cluster(workers=1), "optimizer": partial(torch.optim.Adam)}
    best = offbeat.run_sweep(SGD(), PROBLEM, over, **options, **SETTINGS).best("optimizer.lr")
    assert offbeat.compare_runs(offbeat.compare_runs(best).runs).notes == [
        "schedule differs between runs"
    ]
    for source in (offbeat.analyze(best, measures=["sensitivity"]), offbeat.compare_runs(best)):
        result = effect(source, "schedule", "parameter_norm")
        frame = result.to_dataframe()
        assert list(frame.iloc[:, 0]) == ["Cosine(warmup_epochs=0.1)", "Constant"]
        assert list(frame["mean"]) == pytest.approx([row.get("parameter_norm") for row in best])
        assert "optimistic" in str(result)
