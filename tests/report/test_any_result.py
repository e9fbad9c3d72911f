"""Every function that reads runs accepts every kind of result, made in Python on own tensors."""

import copy
import gc
import html
import pickle
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from matplotlib import pyplot
from torch.utils.data import TensorDataset

import offbeat
from offbeat.analysis import Settings, analyze
from offbeat.cli import main
from offbeat.hogwild import count_collisions
from offbeat.methods import DPSGD, SGD, AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import Digits, Supervised
from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings
from offbeat.topology import Complete, Ring
from tests.support.failures import raised

pytestmark = pytest.mark.usefixtures("no_figure_layout")

X = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].argmax(1))
PROBLEM = Supervised(
    model_factory=lambda: torch.nn.Linear(4, 3),
    train=DATA,
    test=DATA,
    loss_function=F.cross_entropy,
    batch_size=4,
)
SETTINGS = {
    "cluster": offbeat.Cluster(workers=4, bandwidth="1Mbit/s"),
    "budget": offbeat.Budget(samples=64),
    "evaluate_every": 32,
    "plain": True,
}
GRAPHS = {"method.topology": [Ring(), Complete()], "seed": [0, 1]}
GROUPS = {
    "run": ["AsyncSGD"],
    "list": ["AsyncSGD", "AllReduceSGD"],
    "dict": ["b", "a"],
    "comparison": ["AsyncSGD", "SGD (one machine)"],
    "sweep": ["Ring", "Complete"],
    "saved sweep": ["Ring", "Complete"],
    "directory": ["Ring", "Complete"],
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    one, other = (offbeat.simulate(m, PROBLEM, **SETTINGS) for m in (AsyncSGD(), AllReduceSGD()))
    saved, directory = tmp_path_factory.mktemp("own"), tmp_path_factory.mktemp("digits")
    offbeat.run_sweep(DPSGD(), offbeat.problems.Digits(hidden=2), GRAPHS, directory, **SETTINGS)
    options = {"tune": "none", "one_machine": True, "target": "loss=5", "seeds": [0, 1]}
    return {
        "run": one,
        "list": [one, other],
        "dict": {"b": one, "a": other},
        "comparison": offbeat.compare_methods([AsyncSGD()], PROBLEM, **options, **SETTINGS),
        "sweep": offbeat.run_sweep(DPSGD(), PROBLEM, GRAPHS, **SETTINGS),
        "saved sweep": offbeat.run_sweep(DPSGD(), PROBLEM, GRAPHS, saved, **SETTINGS),
        "directory": directory,
    }


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def curves(figure):
    return {line.get_label(): line for line in figure.axes[0].lines if line.get_label() != "target"}


@pytest.mark.parametrize("kind", GROUPS)
def test_every_result_goes_everywhere_in_its_own_order(results, kind, tmp_path):
    result, names = results[kind], GROUPS[kind]
    drawn = curves(offbeat.plot(result, "loss", x="seconds"))
    assert [name for name in drawn if name in names] == names
    page = offbeat.write_report(result, tmp_path / "report.html").read_text()
    table = offbeat.export_results(result, "latex", tmp_path)[0].read_text()
    assert all(name in page and name in table for name in names)
    shapes = offbeat.analyze(result, measures=["eigenvalues"], eigenvalues=1, samples=8)
    assert list(dict.fromkeys(shapes.to_dataframe()["group"])) == names


def test_a_sweep_has_its_runs_until_it_is_freed_and_can_be_pickled():
    rows = offbeat.run_sweep(AsyncSGD(), PROBLEM, {"seed": [1, 0]}, **SETTINGS)
    assert [run.metrics[-1].loss for run in rows.runs] == [row.loss for row in rows]
    last, folder = rows.runs[-1], rows.runs.directory
    assert last.experiment.problem is PROBLEM
    assert torch.equal(last.vector, offbeat.simulate(AsyncSGD(), PROBLEM, **SETTINGS).vector)
    assert torch.equal(pickle.loads(pickle.dumps(rows)).runs[1:][0].vector, last.vector)
    copied = copy.deepcopy(rows)
    del rows
    gc.collect()
    assert not folder.exists()
    with pytest.raises(ValueError, match="pass directory="):
        copied.runs[0]


def test_a_light_sweep_keeps_neither_its_problem_nor_its_files():
    rows = offbeat.run_sweep(AsyncSGD(), PROBLEM, {"seed": [0]}, light=True, **SETTINGS)
    assert not rows.runs.directory.exists()
    assert not any(rows.runs._experiments.values())
    with pytest.raises(ValueError, match="light=False"):
        rows.runs[0]


def test_seeds_stay_together_if_their_backend_or_a_saved_default_differs(tmp_path):
    settings = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=64)}
    runs = [
        offbeat.simulate(AsyncSGD(), problem, seed=seed, evaluator=name, track=track, **settings)
        for seed, name, problem, track in [
            (0, "serial", Digits(), []),
            (1, "vmap", Digits(), ["gradient_norm"]),
            (2, "vmap", Digits(), ["gradient_norm"]),
            (0, "vmap", Digits(), []),
        ]
    ]
    del runs[2].description.config["problem"]["init_args"]["batch_size"]
    assert rankings(runs[:3])[0].groups == {"AsyncSGD": runs[:3]}
    assert offbeat.compare_runs(runs[:3]).runs == {"AsyncSGD": runs[:3]}
    assert len(offbeat.plot(runs[:3], "gradient_norm").axes[0].lines[0].get_xdata()) > 1
    assert len(rankings([runs[0], runs[3]])[0].groups) == 2  # The backends are being compared.


def test_a_directory_has_the_cells_of_the_latest_call_in_their_order(tmp_path):
    for delays in ([0, 1, 2], [2, 0]):
        offbeat.run_sweep(AsyncSGD(), PROBLEM, {"delay": delays}, tmp_path, **SETTINGS)
    for folder in (tmp_path, tmp_path / "cells"):
        [ranking] = rankings(folder)
        assert list(ranking.groups) == ["AsyncSGD, delay 2", "AsyncSGD, delay 0"]
        assert not ranking.table.unfinished
    entries = offbeat.compare_runs(tmp_path, varying=["delay"]).entries
    assert [entry.runs[0].description.config.get("delay", 0) for entry in entries] == [2, 0]


def test_an_analysis_averages_seeds_and_goes_into_plots_and_exports(results, tmp_path):
    rows, settings = results["sweep"], {"measures": ["ball"], "samples": 8, "directions": 2}
    shapes = offbeat.analyze(rows, **settings)
    singles = [analyze(run, Settings(**settings)) for run in rows.runs]
    frame = shapes.to_dataframe()
    assert frame["seed"].tolist() == [0, 1, 0, 1]
    assert frame["gradient_change"].tolist() == [s.ball.gradient_change[-1] for s in singles]
    axes = offbeat.plot(shapes, "mean-gradient-change").axes[0]
    mean = (singles[0].ball.gradient_change + singles[1].ball.gradient_change) / 2
    assert axes.lines[0].get_ydata() == pytest.approx(mean)
    assert axes.get_ylabel().startswith("change of the gradient")
    by_name = offbeat.plot({"a": singles[0], "b": singles[2]}, "2-mean-gradient-change")
    assert by_name.axes[0].lines[0].get_ydata() == pytest.approx(singles[0].ball.gradient_change)
    assert "Complete" in offbeat.export_results(shapes, "latex", tmp_path)[0].read_text()
    assert all("mean gradient change" in each._repr_html_() for each in (shapes, singles[0]))


def test_a_saved_run_that_tracked_a_lambda_can_be_analyzed(tmp_path):
    track = ["workers", lambda state: {"one": 1.0}]
    offbeat.simulate(AsyncSGD(), track=track, directory=tmp_path, **SETTINGS)
    assert offbeat.load_run(tmp_path).experiment.track == ("workers",)


@pytest.mark.parametrize("column", ["seconds", "sent", "lr", "idle", "final-loss"])
def test_plot_draws_any_numeric_column_of_the_table(results, column):
    comparison = results["comparison"]
    cells = comparison.summary.columns[column.removeprefix("final-")].cells
    axes = offbeat.plot(comparison, column).axes[0]
    drawn = [bar.get_height() for bar in axes.patches] or axes.lines[0].get_ydata()
    assert list(drawn) == pytest.approx([value for _, value in cells])


def test_one_machine_is_a_normal_worker_with_the_same_samples(tmp_path, capsys):
    faults = [offbeat.Fault(kind="slow", rank=0, at=0.01, factor=2)]
    cluster = offbeat.Cluster(workers=4, slow={0: 4.0}, faults=faults)
    settings = SETTINGS | {"cluster": cluster, "partition": offbeat.problems.Dirichlet()}
    varying = {"method.local_steps": [1, 2], "problem.batch_size": [2, 4]}
    result = offbeat.compare_methods(
        [LocalSGD()], PROBLEM, tune="none", one_machine=True, varying=varying, seeds=[0], **settings
    )
    assert [entry.label for entry in result.entries] == ["LocalSGD"] * 4 + ["SGD (one machine)"] * 2
    alone = offbeat.simulate(SGD(), PROBLEM, **SETTINGS | {"cluster": offbeat.Cluster(workers=1)})
    baseline = result.entries[-1].runs[0]
    assert torch.equal(baseline.vector, alone.vector)
    assert baseline.seconds == alone.seconds
    small = "--workers 2 --budget.samples 64 --problem.hidden 2 --rates 0.1,1 --jobs 1"
    assert main(f"compare AsyncSGD --seeds 0 --one_machine {small} --out {tmp_path}".split()) == 0
    saved = offbeat.compare_runs(tmp_path).entries[-1]
    assert (saved.label, len(saved.trials)) == ("SGD (one machine)", 6)
    assert not rankings(tmp_path, "loss")[0].notes


@pytest.mark.parametrize(
    ("varied", "series"),
    [("problem.batch_size", {"AsyncSGD", "SGD (one machine)"}), ("cluster.workers", {""})],
)
def test_the_baseline_keeps_the_figure_against_a_varied_setting(varied, series):
    options = {"tune": "none", "one_machine": True, "varying": {varied: [2, 4]}, "seeds": [0, 1]}
    result = offbeat.compare_methods([AsyncSGD()], PROBLEM, **options, **SETTINGS)
    axes = offbeat.plot(result, "final-loss").axes[0]
    assert list(axes.lines[0].get_xdata()) == [2, 4]
    assert len(axes.containers) == len(series)


def test_the_final_figure_has_every_row_against_either_varied_setting():
    varying = {"method.local_steps": [1, 2], "cluster.workers": [2, 4]}
    methods = [AllReduceSGD(), LocalSGD()]
    result = offbeat.compare_methods(
        methods, PROBLEM, varying=varying, tune="none", seeds=[0], **SETTINGS
    )
    losses = sorted(entry.mean()["loss"] for entry in result.entries)
    failed = replace(
        result.entries[0], key="Mine", runs=[], rate=None, error=raised("RuntimeError")
    )
    (ranking,) = rankings(replace(result, entries=[*result.entries, failed]))
    by_workers = ["AllReduceSGD", "LocalSGD, local steps 1", "LocalSGD, local steps 2"]
    for x, axis, names in [
        (None, "workers", by_workers),
        ("cluster.workers", "workers", by_workers),
        ("method.local_steps", "local steps", ["LocalSGD, workers 2", "LocalSGD, workers 4"]),
    ]:
        chart = chart_of(ranking, ["final-loss"], x)
        assert (chart.x, chart.names) == (axis, names)
        assert "1 Mbit/s links" in chart.caption
        (panel,) = chart.panels
        assert panel.references.popitem()[0] == "Mine, workers 2: no value"
        means = [mark.mean for series in panel.series for mark in series.marks]
        assert sorted([*means, *panel.references.values()]) == losses


def test_a_result_that_can_mislead_is_never_the_headline():
    methods = [LocalSGD(local_steps=64), AllReduceSGD()]
    result = offbeat.compare_methods(
        methods, PROBLEM, tune="none", target="loss", seeds=[0], **SETTINGS
    )
    isolated, averaged = (entry.mean()["seconds_to_target"] for entry in result.entries)
    assert isolated < averaged
    assert rankings(result)[0].answer.startswith("AllReduceSGD reaches")
    assert "fastest" not in repr(result)
    assert "first average" in html.unescape(result._repr_html_())


def test_collisions_display_as_a_table():
    collisions = count_collisions(PROBLEM, 2, budget=SETTINGS["budget"])
    assert f"<td>{collisions.rows[-1]['collided']:.2%}</td>" in collisions._repr_html_()


def test_anything_else_gets_one_error():
    with pytest.raises(ValueError, match="object of type Supervised; pass a run, comparison"):
        offbeat.plot([PROBLEM])


def test_repeats_of_one_seed_get_a_warning(results, capsys):
    offbeat.plot({"seeds": results["sweep"].runs[:2], "twice": [results["run"]] * 2})
    printed = capsys.readouterr().err
    assert "twice repeats a seed" in printed
    assert "seeds repeats" not in printed


def test_a_sweep_prints_as_its_table(results):
    assert "Ring" in str(results["sweep"])
    assert "Row(" not in str(results["sweep"])


def test_a_table_without_a_target_says_how_to_get_one():
    bowl = offbeat.problems.Objective(function=lambda w: w @ w, start=torch.ones(2))
    result = offbeat.compare_methods([AsyncSGD()], bowl, tune="none", seeds=[0], **SETTINGS)
    with pytest.raises(ValueError, match='compare_runs with target="loss"'):
        result.table(["seconds_to_target"])
