"""`offbeat.plot` on a part of a sweep or comparison, and on runs of several problems."""

import shutil
from dataclasses import replace
from functools import partial
from typing import get_args

import numpy as np
import pytest
import torch
from matplotlib import pyplot
from matplotlib.figure import Figure
from torch import nn

import offbeat
from offbeat.cli import main
from offbeat.methods import ADPSGD, SGD, AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import Split, Supervised
from offbeat.report.kinds import KINDS, Kind
from offbeat.results.reading.rankings import rankings
from tests.support.sweeps import made_up_sweep

pytestmark = pytest.mark.usefixtures("no_figure_layout")

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
BRIEF = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=32)}


def mlp(width=4, outputs=2):
    return nn.Sequential(nn.Linear(4, width), nn.Linear(width, outputs))


def wide():
    return mlp(8)


def problem(factory=mlp, targets=X[:, :2].argmax(1), loss=nn.CrossEntropyLoss()):  # noqa: B008
    data = dict.fromkeys(("train", "validation", "test"), Split(X, targets))
    return Supervised(model_factory=factory, loss_function=loss, batch_size=8, **data)


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    over = {"delay": [0, 1, 2], "optimizer.lr": [0.01, 1 / 3], "optimizer.momentum": [0.0, 0.5]}
    folder, settings = tmp_path_factory.mktemp("sweep"), {"cluster": offbeat.Cluster(workers=1)}
    return offbeat.run_sweep(SGD(), problem(), over, folder, **BRIEF | settings), folder


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    folder = tmp_path_factory.mktemp("comparison")
    methods = {"server": AsyncSGD(), "LocalSGD": LocalSGD()}
    varying = {"cluster.workers": [2, 3], "method.local_steps": [1, 2]}
    options = {"rates": [0.01, 0.1], "extend": 0, "seeds": [0], "directory": folder}
    options["budget"] = offbeat.Budget(samples=96)
    return offbeat.compare_methods(methods, problem(), varying=varying, **options), folder


def legend(figure):
    return [text.get_text() for each in figure.legends for text in each.get_texts()]


@pytest.mark.parametrize("source", [0, 1], ids=["result", "directory"])
def test_every_figure_of_a_sweep_shows_only_the_selected_cells(sweep, source):
    plot = partial(offbeat.plot, sweep[source], "loss")
    where = {"delay": np.array([0, 2]), "optimizer.lr": 0.33333334, "optimizer.momentum": 0}
    losses = [sweep[0][2].loss, sweep[0][10].loss]
    curves = plot(x="epoch", where=where | {"method": SGD})
    assert legend(curves) == ["SGD, delay 0", "SGD, delay 2"]
    assert [line.get_ydata()[-1] for line in curves.axes[0].lines] == pytest.approx(losses)
    finals = plot(where=where)
    assert finals.axes[0].lines[0].get_ydata().tolist() == pytest.approx(losses)
    assert (len(finals.axes), finals.axes[0].get_title(), legend(finals)) == (1, "", [])
    timelines = offbeat.plot(sweep[source], kind="timeline", where=where, title="Two")
    assert [axes.get_title() for axes in timelines.axes] == legend(curves)
    assert timelines.get_suptitle() == "Two"
    axes = Figure().subplots()
    plot(kind="heatmap", where={"delay": 1}, ax=axes)
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("learning rate", "momentum")
    expected = [sweep[0][k].loss for k in (4, 6, 5, 7)]
    assert axes.collections[0].get_array().ravel().tolist() == pytest.approx(expected)
    assert len(sweep[0]) == len(sweep[0].runs) == 12


def test_a_setting_with_one_value_stays_an_axis_if_it_is_named_or_the_last(sweep):
    where = {"delay": 1, "optimizer.lr": 0.01}
    assert offbeat.plot(sweep[0], where=where).axes[0].get_xlabel() == "momentum"
    assert offbeat.plot(sweep[0], x="delay", where=where).axes[0].get_xlabel() == "delay"
    (axes,) = offbeat.plot(sweep[0], "loss", where=where | {"optimizer.momentum": 0.5}).axes
    assert axes.lines[0].get_xydata().tolist() == [[1, sweep[0][5].loss]]


def test_the_best_values_of_a_sweep_can_be_narrowed(sweep):
    best = sweep[0].best("optimizer.lr")
    figure = offbeat.plot(best, "loss", where={"optimizer.momentum": 0.5, "delay": [1, 2]})
    assert figure.axes[0].lines[0].get_ydata().tolist() == [best[3].loss, best[5].loss]
    assert legend(figure) == []


def test_part_of_an_unfinished_sweep_has_marked_curves(sweep, tmp_path):
    folder = shutil.copytree(sweep[1], tmp_path / "copy")
    (folder / "sweep.csv").unlink()
    shutil.rmtree(folder / "cells" / sweep[0][8].cell)
    figure = offbeat.plot(folder, x="epoch", where={"optimizer.lr": 0.01, "optimizer.momentum": 0})
    assert legend(figure) == ["SGD, delay 0", "SGD, delay 1"]
    assert figure.axes[0].get_title() == "(unfinished)"


@pytest.mark.parametrize("source", [0, 1], ids=["result", "directory"])
def test_every_figure_of_a_comparison_shows_only_the_selected_rows(comparison, source):
    plot = partial(offbeat.plot, comparison[source])
    where = {"method": "AsyncSGD"}
    names = ["server, workers 2", "server, workers 3"]
    assert legend(plot(where=where)) == legend(plot(where={"method": "server"})) == names
    assert legend(plot(kind="tuning", where=where)) == [*names, "selected"]
    assert [axes.get_title() for axes in plot(kind="timeline", where=where).axes] == names
    # The server lacks this setting, so it stays, and both methods become lines.
    finals = plot("final-loss", where={"method.local_steps": 2})
    assert (finals.axes[0].get_xlabel(), legend(finals)) == ("workers", ["server", "LocalSGD"])
    entries = [e for e in comparison[0].entries if e.varying.get("method.local_steps") == "2"]
    losses = [entry.runs[0].metrics[-1].loss for entry in entries]
    assert finals.axes[0].containers[1][0].get_ydata().tolist() == pytest.approx(losses)


@pytest.mark.parametrize(
    ("name", "texts", "value", "expected"),
    [
        ("method", ["LocalSGD", "LocalSGD(local_steps=3)", "SGD"], "LocalSGD", [0, 1]),
        ("method", ["LocalSGD", "LocalSGD(local_steps=3)", "SGD"], LocalSGD(), [0]),
        ("method", ["LocalSGD", "LocalSGD(local_steps=3)", "SGD"], [SGD, LocalSGD()], [0, 2]),
        ("optimizer.betas", ["[0.9, 0.99]", "[0.5, 0.9]"], (0.5, 0.9), [1]),
        ("optimizer.lr", ["1e-3", "0.10"], np.float32(0.1), [1]),
        ("delay", ["1234567", "1234568"], 1234568, [1]),
        ("problem.model_factory", ["mlp", "wide"], wide, [1]),
    ],
)
def test_values_match_by_label_class_or_number(name, texts, value, expected):
    rows = made_up_sweep({name: texts}, lambda text: {"loss": texts.index(text)})
    (axes,) = offbeat.plot(rows, where={name: value}).axes
    bars = [bar.get_height() for bar in axes.patches]
    assert (bars or axes.lines[0].get_ydata().tolist()) == expected


@pytest.mark.parametrize(
    ("where", "message"),
    [
        ({"lr": 0.1}, "key 'lr'; choose from method, delay, optimizer.lr, optimizer.momentum"),
        ({"delay": [0, 5]}, "where has 5 for delay; choose from 0, 1, 2"),
        ({"delay": []}, r"where has \[\] for delay"),
        ({"method": "AsyncSGD"}, "choose from SGD"),
        ("delay=0", "pass a dict"),
    ],
)
def test_an_unknown_key_or_value_lists_those_present(sweep, where, message):
    with pytest.raises(ValueError, match=message):
        offbeat.plot(sweep[0], where=where)


def test_slices_and_loose_runs_get_advice_that_works(sweep):
    with pytest.raises(ValueError, match=r"call plot\(sweep, where="):
        offbeat.plot(sweep[0][:2])
    runs, where = sweep[0].runs[::4], {"delay": [0, 1]}
    with pytest.raises(ValueError, match="call compare_runs"):
        offbeat.plot(runs, where=where)
    joined = offbeat.compare_runs(runs, varying=["delay"])
    assert legend(offbeat.plot(joined, where=where)) == ["SGD, delay 0", "SGD, delay 1"]


def test_models_share_a_panel_and_keep_their_own_rankings():
    over = {"problem.model_factory.width": [2, 8], "seed": [0, 1]}
    rows = offbeat.run_sweep(AsyncSGD(), problem(partial(mlp, width=2)), over, **BRIEF)
    figure = offbeat.plot(rows, "loss", x="epoch")
    assert legend(figure) == ["AsyncSGD, width 2", "AsyncSGD, width 8"]
    means = [(rows[k].loss + rows[k + 1].loss) / 2 for k in (0, 2)]
    assert [line.get_ydata()[-1] for line in figure.axes[0].lines] == pytest.approx(means)
    assert [axes.get_title() for axes in offbeat.plot(rows, kind="timeline").axes] == legend(figure)
    assert len(rankings(rows)) == 2
    assert "Problem: mlp." in rows.setup


def test_problems_are_named_and_need_the_same_metric_and_split():
    regression = problem(partial(mlp, outputs=4), X, nn.MSELoss())
    runs = [
        offbeat.simulate(AsyncSGD(), problem(partial(mlp, outputs=2)), **BRIEF),
        offbeat.simulate(ADPSGD(), regression, seed=1, **BRIEF),
    ]
    figure = offbeat.plot(runs)
    assert figure.axes[0].get_ylabel().startswith("test loss")
    first, second = (" ".join(name.split()) for name in legend(figure))
    assert first.startswith("AsyncSGD, ")
    assert "outputs 2" in first
    assert "outputs 4" in second
    assert legend(offbeat.plot(dict(zip("ab", runs, strict=True)))) == ["a", "b"]
    with pytest.raises(ValueError, match="'accuracy' was not recorded for ADPSGD"):
        offbeat.plot(runs, "accuracy")
    validated = replace(runs[1], experiment=replace(runs[1].experiment, evaluate_on="validation"))
    with pytest.raises(ValueError, match=r"different splits \(test, validation\)"):
        offbeat.plot([runs[0], validated])


def test_the_caption_of_a_sweep_over_models_names_none_as_the_problem():
    rows = offbeat.run_sweep(AsyncSGD(), problem(), {"problem.model_factory": [mlp, wide]}, **BRIEF)
    assert rows.setup.startswith("Method: AsyncSGD. Cluster: ")


@pytest.fixture(scope="module")
def raced(tmp_path_factory):
    """No row reaches the default target, so the results decide it."""
    folder = tmp_path_factory.mktemp("raced")
    methods = {"async": AsyncSGD(), "local": LocalSGD(), "all-reduce": AllReduceSGD()}
    shared = {"cluster": offbeat.Cluster(workers=4, slow={0: 3.0}), "tune": "none"}
    shared["budget"] = offbeat.Budget(samples=1280)
    return offbeat.compare_methods(methods, directory=folder, seeds=[0], **shared), folder


def latex_rows(text):
    return [line.split() for line in text.splitlines() if " & " in line]


def heights(figure):
    (axes,) = figure.axes
    names = [text.get_text() for text in axes.get_xticklabels()]
    values = [bar.get_height() for bar in axes.patches] or axes.lines[0].get_ydata()
    return axes.get_ylabel(), dict(zip(names, values, strict=True))


@pytest.mark.parametrize("source", [0, 1], ids=["result", "directory"])
@pytest.mark.parametrize("column", ["speedup", "seconds_to_target", "at"])
def test_where_changes_no_value_of_a_comparison(raced, column, source):
    label, whole = heights(offbeat.plot(raced[source], column))
    for name, value in whole.items():
        part = offbeat.plot(raced[source], column, where={"method": name})
        assert heights(part) == (label, {name: value})


def test_where_keeps_the_automatic_target_of_a_sweep(sweep):
    def target(**options):
        figure = offbeat.plot(sweep[0], "seconds_to_target", target="loss", **options)
        return figure.axes[0].get_ylabel().split()

    assert target(where={"optimizer.lr": 1 / 3, "delay": 0}) == target()


def test_a_problem_is_selected_before_ranking():
    regression = problem(partial(mlp, outputs=4), X, nn.MSELoss())
    problems = {"accuracy": problem(), "loss": regression}
    both = offbeat.compare_runs(
        {name: offbeat.simulate(AsyncSGD(), each, **BRIEF) for name, each in problems.items()}
    )
    for name in problems:
        assert name in offbeat.plot(both, where={"method": name}).axes[0].get_ylabel()


def test_an_export_of_a_part_has_the_cells_of_the_whole(raced, tmp_path):
    def table(**options):
        offbeat.export_results(raced[1], "latex", tmp_path, columns=["speedup"], **options)
        return (tmp_path / "results.tex").read_text(encoding="utf-8")

    for baseline in (None, "local"):
        part = table(baseline=baseline, where={"method": "async"})
        assert latex_rows(part)[1:] == latex_rows(table(baseline=baseline))[1:2]
        assert f"Speedups refer to {baseline or 'all-reduce'}." in part


def test_the_command_takes_where(sweep, tmp_path):
    options = ["export", str(sweep[1]), "--format", "latex", "--out", str(tmp_path)]
    assert main([*options, "--where", "delay=0,2", "--where", "optimizer.momentum=0.5"]) == 0
    rows = latex_rows((tmp_path / "sweep.tex").read_text(encoding="utf-8"))
    assert [row[0] for row in rows[1:]] == ["0", "2"]
    assert main([*options, "--where", "delay"]) == 2


@pytest.mark.parametrize("x", ["bytes", "nonsense"])
def test_final_values_refuse_an_axis_that_they_cannot_use(comparison, raced, x):
    with pytest.raises(ValueError, match=r"choose from cluster\.workers, method\.local_steps,"):
        offbeat.plot(comparison[0], "final-loss", x=x)
    with pytest.raises(ValueError, match="choose from method, or leave it out"):
        offbeat.plot(raced[0], "speedup", x=x)


def test_curves_list_the_varied_settings_among_the_axes(comparison):
    with pytest.raises(ValueError, match=r"choose from seconds, .*, cluster\.workers"):
        offbeat.plot(comparison[0], "loss", x="workers")


@pytest.mark.parametrize(("metric", "x"), [("final-loss", "epoch"), ("loss", "dely")])
def test_a_sweep_lists_its_settings_among_the_axes(sweep, metric, x):
    with pytest.raises(
        ValueError, match=r"choose from .*delay, optimizer\.lr, optimizer\.momentum"
    ):
        offbeat.plot(sweep[0], metric, x=x)


def test_an_export_applies_x_to_the_figures_that_can_use_it(raced, tmp_path):
    export = partial(offbeat.export_results, raced[0], "svg", tmp_path)
    paths = export(metrics=["loss", "speedup"], x="epoch")
    assert ["epoch" in path.read_text(encoding="utf-8") for path in paths] == [True, False]
    with pytest.raises(ValueError, match="x is 'nonsense'"):
        export(metrics=["speedup"], x="nonsense")


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_is_plotted_and_exported(sweep, comparison, tmp_path, kind):
    assert [*KINDS] == [*get_args(Kind)]
    folder = sweep[1] if kind == "heatmap" else comparison[1]
    where = {"delay": 0} if kind == "heatmap" else {"method": "server"}
    assert offbeat.plot(folder, kind=kind, where=where, legend=False).legends == []
    paths = offbeat.export_results(folder, "svg", tmp_path, kind=kind, where=where)
    assert all(kind in path.name for path in paths)
    assert "LocalSGD" not in paths[0].read_text(encoding="utf-8")


def test_own_axes_can_have_no_legend_and_need_one_panel(sweep):
    axes = Figure().subplots()
    offbeat.plot(sweep[0], where={"optimizer.momentum": 0}, ax=axes, legend=False)
    assert axes.lines
    assert axes.get_legend() is None
    with pytest.raises(ValueError, match=r"2 panels; call plot without ax, or select one .* where"):
        offbeat.plot(sweep[0], ax=axes)
    with pytest.raises(ValueError, match="legend is 'best'; pass True or False"):
        offbeat.plot(sweep[0], legend="best")
