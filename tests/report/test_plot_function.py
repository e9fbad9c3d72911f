"""`offbeat.plot`, on runs with prescribed curves."""

import dataclasses
import math

import pytest
import torch
from matplotlib import pyplot
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure

import offbeat
from offbeat.charts.drawing import draw
from offbeat.charts.images import PRINT_DPI, SCREEN_DPI
from offbeat.charts.model import Chart, Mark, Panel, Series
from offbeat.charts.palette import style_of
from offbeat.core.trace import Trace
from offbeat.methods import SGD
from offbeat.report.publication import export_results
from offbeat.results.reading.rankings import rankings
from offbeat.runs.reaching import time_to_target
from offbeat.runs.scripts import script_run
from offbeat.testing import simulated, small_experiment
from tests.support.curves import with_losses
from tests.support.failures import DIVERGENCE


@pytest.fixture(scope="module")
def base():
    yield simulated(small_experiment(SGD(), workers=1, steps=2))
    pyplot.close("all")


def seeds(base, *curves, **options):
    return [with_losses(base, curve, seed=k, **options) for k, curve in enumerate(curves)]


def legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_a_legend_entry_with_many_settings_fits_the_figure():
    name = "SparseLeastSquares(rows=1000, features=400, nonzeros=4), hogwild"
    figure = draw(Chart(x="x", panels=[Panel(y="y", series=[Series(name, [Mark(1, [1])])])]))
    assert legend(figure)[0].split() == name.split()
    assert figure.legends[0].get_window_extent().width <= figure.bbox.width


def test_seeds_become_a_mean_with_a_band_on_linear_axes(base):
    figure = offbeat.plot({"a": seeds(base, [4, 1], [4, 3]), "b": seeds(base, [4, 3], [4, 3])})
    (axes,) = figure.axes
    assert [line.get_ydata().tolist() for line in axes.lines] == [[4, 2], [4, 3]]
    assert axes.collections[0].get_paths()[0].vertices[:, 1].min() == pytest.approx(2 - 2**0.5)
    assert (axes.get_xscale(), axes.get_yscale(), legend(figure)) == (
        "linear",
        "linear",
        ["a", "b"],
    )
    assert figure.get_figwidth() == 3.3


def test_an_axis_is_logarithmic_only_if_the_data_need_it_and_says_so(base):
    runs = {"a": seeds(base, [4, 0.01]), "b": seeds(base, [4, 2], interval=30)}
    loss, own = offbeat.plot(runs, ["loss", "f1"]).axes
    assert loss.get_xlabel() == "simulated time (s, log scale)"
    assert (loss.get_ylabel(), own.get_ylabel()) == ("test loss (log scale)", "f1")
    (axes,) = offbeat.plot(runs, xscale="linear", yscale="linear", ylabel="L").axes
    assert (axes.get_xscale(), axes.get_yscale(), axes.get_ylabel()) == ("linear", "linear", "L")


def test_rounding_error_does_not_make_the_consensus_axis_logarithmic(base):
    run = dataclasses.replace(base)
    run.metrics = [dataclasses.replace(base.metrics[0], consensus=c) for c in (2e-7, 0.1, 0.4)]
    assert offbeat.plot(run, "consensus").axes[0].get_yscale() == "linear"


def test_the_legend_fits_the_figure(base):
    names = ["AllReduceSGD", "DPSGD", "LocalSGD", "BackupSyncSGD", "AsyncSGD", "ADPSGD"]
    figure = offbeat.plot({name: seeds(base, [4, 1]) for name in names}, target="loss=2")
    assert 0.6 < figure.legends[0].get_window_extent().width / figure.bbox.width <= 1


def test_the_legend_still_fits_at_the_resolution_of_saved_files():
    names = ["no delay", "delay 1", "delay 7", "delay 31", "8 workers", "32 workers"]
    names += ["8 workers, exponential", "8 workers, straggler"]
    series = [Series(name, [Mark(1, [1.0]), Mark(2, [2.0])]) for name in names]
    figure = draw(Chart(x="x", panels=[Panel(y="y", series=series)]))
    for dpi in (SCREEN_DPI, PRINT_DPI):
        figure.set_dpi(dpi)
        assert 0.6 < figure.legends[0].get_window_extent().width / figure.bbox.width <= 1


def test_diverged_runs_are_marked_and_do_not_flatten_the_others(base):
    good, bad = seeds(base, [4, 2, 1], [4, 1e30, math.inf])
    bad.error = DIVERGENCE
    figure = offbeat.plot({"some": [good, bad], "all": [bad]})
    assert legend(figure) == ["some (1 of 2 diverged)", "all (diverged)", "diverged"]
    assert figure.axes[0].lines[-1].get_xydata().tolist() == [[1, figure.axes[0].get_ylim()[1]]]
    assert figure.axes[0].get_ylim()[1] < 10


def test_repeated_calls_on_given_axes_add_series_in_new_colors(base):
    axes = Figure().subplots()
    for name in "ab":
        assert offbeat.plot(base, labels=[name], ax=axes) is axes.figure
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["a", "b"]
    assert len({line.get_color() for line in axes.lines}) == 2


def test_series_differ_in_color_and_in_greyscale():
    styles = list(map(style_of, range(48)))
    assert len({style.color for style in styles[:12]}) == 12
    assert len({(style.dashes, style.marker) for style in styles[:12]}) == 12
    assert len({(style.color, style.dashes) for style in styles}) == 48
    first, second = (
        0.3 * r + 0.6 * g + 0.1 * b for r, g, b in (to_rgb(s.color) for s in styles[:2])
    )
    assert second - first > 0.25


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"metrics": "bleu"}, "'bleu' was not recorded; choose from"),
        ({"labels": ["a", "b"]}, "expected 1 labels, for SGD; got 2"),
        ({"labels": {"Ring": "a"}}, "no series is named 'Ring'; choose from SGD"),
        ({"metrics": "final-bleu"}, "unknown column 'bleu'; choose from"),
        ({"kind": "heatmap"}, "only a finished sweep can choose the axes"),
        ({"kind": "bar"}, "choose from heatmap, staleness, timeline, tuning"),
        ({"yscale": "logit"}, "choose linear or log"),
        ({"size": "3x2"}, "size is '3x2'; expected two numbers"),
        ({"ax": [None, None]}, "ax is of type list; pass one Axes"),
    ],
)
def test_plot_rejects_invalid_arguments_and_lists_the_valid_choices(base, options, message):
    with pytest.raises(ValueError, match=message):
        offbeat.plot(base, **options)


def test_a_run_with_only_a_training_loss_is_reported_and_exported(base, tmp_path):
    absent = dict.fromkeys(("loss", "accuracy", "consensus"), math.nan)
    rows = [
        type(base.metrics[0])(seconds=k, samples=k, steps=k, bytes=k, train_loss=loss, **absent)
        for k, loss in enumerate([3.0, 2.0, 1.5])
    ]
    run = dataclasses.replace(base, metrics=rows, trace=Trace(), mode="loop")
    run.save(tmp_path)
    page = offbeat.write_report(tmp_path, tmp_path / "r.html").read_text("utf-8")
    assert "SGD (real) ends at training loss 1.500." in page
    paths = export_results(tmp_path, "document", tmp_path / "out")
    names = [path.name for path in paths]
    assert names == ["train_loss.pdf", "results.tex", "setup.tex", "main.tex"]
    assert "test loss" not in paths[1].read_text("utf-8").lower()
    assert "training loss" in offbeat.compare_runs(tmp_path)._repr_html_()


def test_a_loss_gap_of_rounding_error_is_shown_as_zero(base):
    rows = [dataclasses.replace(row, extra={"loss_gap": -1.449e-09}) for row in base.metrics]
    (ranking,) = rankings(dataclasses.replace(base, metrics=rows))
    assert ranking.table.columns["loss_gap"].cells[0][0] == "0.0000"


def test_runs_of_one_script_share_figures_and_are_named_by_what_differs(
    base, tmp_path, monkeypatch
):
    def job(command, lr=0.1):
        monkeypatch.setattr("sys.argv", command.split())
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=lr)
        run = script_run(SGD(), optimizer, 2, has_resumed=False)
        run.stop = "finished"
        rows = with_losses(base, [4, 1]).metrics
        run.metrics = [dataclasses.replace(row, extra={"learning_rate": lr}) for row in rows]
        return run

    runs = [
        job("train.py --steps 9 --out a"),
        job("train.py --steps 9 --out b --amp"),
        job("train.py --steps 9 --out c --lr 0.5", lr=0.5),
    ]
    assert legend(offbeat.plot(runs, "learning_rate")) == [
        "SGD, lr 0.1, --out a (real)",
        "SGD, lr 0.1, --out b, --amp (real)",
        "SGD, lr 0.5 (real)",
    ]
    first, other = legend(offbeat.plot([runs[0], job("other.py")]))
    assert "train.py" in first
    assert "other.py" in other
    runs[0].summary = "96% of the steps were balanced"
    page = offbeat.write_report(runs, tmp_path / "r").read_text("utf-8")
    assert f"--out a (real)</strong>: {runs[0].summary}" in page
    assert not any(text in page for text in ("offbeat run --config", "seed 0", "seed: 0"))
    for k, run in enumerate(runs):
        run.save(tmp_path / str(k))
    (path,) = export_results(tmp_path, "latex", tmp_path / "out", target="loss=2")
    assert path.read_text("utf-8").count("Learning") == 1
    assert "also differ in problem.arguments" in path.read_text("utf-8")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"hold": 1}, 10),
        ({}, 30),
        ({"interpolate": True}, 25),
        ({"stopped": 2}, 10),
    ],
)
def test_time_to_target_can_require_consecutive_evaluations_and_interpolate(options, expected):
    assert time_to_target([0, 10, 20, 30, 40], [0, 9, 6, 10, 9], 8, **options) == expected
