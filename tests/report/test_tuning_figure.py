"""The tuning figure shows the score that selected, and why a learning rate has none."""

import math
from dataclasses import replace
from functools import partial
from statistics import fmean

import pytest
from matplotlib import pyplot
from torch import optim

import offbeat
from offbeat.charts.drawing import draw
from offbeat.cli import main
from offbeat.compare import Trial
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.report.runs.tuning import tuning_chart
from offbeat.results.reading.rankings import rankings
from tests.support.failures import DIVERGENCE, EARLY_STOP, raised

pytestmark = pytest.mark.usefixtures("no_figure_layout")


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("tuned")


@pytest.fixture(scope="module")
def result(directory):
    return offbeat.compare_methods(
        [AsyncSGD(), LocalSGD()],
        LeastSquares(dimension=2, batch_size=4),
        rates=[0.01, 0.1],
        over={"method.local_steps": [1, 2]},
        target="parameter_norm>=9",
        tuning_seeds=[7, 8],
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=16),
        evaluate_every=16,
        plain=True,
        directory=directory,
        seeds=[0],
    )


def panels(source):
    return tuning_chart(rankings(source)[0]).panels


def with_trials(result, *rows):
    """Replace each row's trials, given as the fields of each seed by learning rate."""
    entries = []
    for entry, row in zip(result.entries, rows, strict=False):
        trials = [
            Trial(label="", rate=rate, seed=seed, **{"loss": 1} | fields)
            for rate, seeds in row.items()
            for seed, fields in enumerate(seeds)
        ]
        entries.append(replace(entry, trials=trials))
    return replace(result, entries=entries)


def test_every_route_shows_the_metric_that_selected_with_a_panel_per_row(result, directory):
    plain, local = panels(result)
    assert (plain.title, plain.y) == ("AsyncSGD", "parameter norm")
    trials = result.entries[0].trials
    means = {t.rate: fmean(u.value for u in trials if u.rate == t.rate) for t in trials}
    assert {mark.x: mark.mean for mark in plain.series[0].marks} == pytest.approx(means)
    assert [line.name for line in local.series] == ["local steps 1", "local steps 2"]
    steps = result.entries[1].tuned["method.local_steps"]
    rings = [(line.name, event.x) for line in local.series for event in line.events]
    assert rings == [(f"local steps {steps}", 0.1)]
    assert panels(directory) == [plain, local]
    assert panels(offbeat.compare_runs(directory, target="loss")) == [plain, local]


def test_failed_and_huge_scores_become_symbols(result):
    first = {
        0.001: [{"error": EARLY_STOP}],
        0.01: [{"loss": 50}],
        0.1: [{}],
        1: [{"loss": 1e30}],
        2: [{}, {"loss": math.inf}],
        3: [{"error": DIVERGENCE}, {"error": raised("RuntimeError: busy")}],
    }
    figure = offbeat.plot(with_trials(result, first, {0.1: [{"loss": 1e9}]}), kind="tuning")
    (axes,) = figure.axes
    assert (axes.get_xscale(), axes.get_ylabel()) == ("log", "validation loss (log scale)")
    assert 50 < axes.get_ylim()[1] < 100
    assert axes.get_xlim()[0] < 0.001 < 3 < axes.get_xlim()[1]
    assert [text.get_text() for text in figure.legends[0].texts][2:] == [
        "selected",
        "stopped early",
        "off the scale",
        "a seed diverged",
        "a seed failed",
        "selected, but off the scale",
    ]
    pyplot.close(figure)


def test_the_panel_of_a_row_without_scores_shares_the_logarithmic_scale(result):
    settings = {"settings": (("optimizer.momentum", 0),)}
    rows = {0.01: [settings | {"loss": 50}], 0.1: [settings]}, {1: [{"error": DIVERGENCE}]}
    first, empty = draw(tuning_chart(rankings(with_trials(result, *rows))[0])).axes
    assert empty.transData.transform((1, 7))[1] == pytest.approx(
        first.transData.transform((1, 7))[1]
    )


def test_a_row_that_never_reached_the_target_shows_the_final_value_that_selected(result):
    reached = {"seconds_to_target": 2.0}
    timed = {0.01: [reached, {}], 0.1: [reached, {"seconds_to_target": 4.0}]}
    untimed = {0.1: [{"accuracy": 0.5}], 1: [reached, {"error": DIVERGENCE}]}
    times, values = panels(with_trials(result, timed, untimed))
    marks = [(mark.mean, mark.note) for mark in times.series[0].marks]
    assert marks == [(2, "a seed missed the target"), (3, "")]
    assert (values.y, values.series[0].events[0].mean) == ("validation accuracy", 0.5)


def test_a_result_without_trials_and_other_axes_are_refused(result):
    with pytest.raises(ValueError, match="no tuning trials; pass a comparison"):
        offbeat.plot(with_trials(result, {}), kind="tuning")
    with pytest.raises(ValueError, match=r"x is 'epoch', but .* remove x"):
        offbeat.plot(result, kind="tuning", x="epoch")


@pytest.mark.slow
def test_exports_and_reports_include_it(result, directory, tmp_path):
    assert main(f"export {directory} --kind tuning --format svg --out {tmp_path}".split()) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["tuning.svg"]
    assert "over 2 tuning seeds" in offbeat.write_report(result, tmp_path / "a.html").read_text()


def test_an_undefined_metric_is_not_called_divergence(result):
    undefined = {"value": math.nan}
    row = {0.01: [undefined], 0.1: [{"value": 1}], 1: [undefined, undefined | {"loss": math.nan}]}
    notes = [mark.note for mark in panels(with_trials(result, row))[0].series[0].marks]
    assert notes == ["a seed's metric is undefined", "", "a seed diverged"]


def test_each_varied_optimizer_has_a_panel_unless_the_axes_are_given():
    varied = offbeat.compare_methods(
        [AsyncSGD(), LocalSGD()],
        LeastSquares(dimension=2, batch_size=4),
        varying={"optimizer": [partial(optim.SGD, lr=1, momentum=0.9), optim.Adam]},
        rates=[0.01, 0.1],
        tuning_seeds=[7],
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=8),
        plain=True,
        seeds=[0],
    )
    names = {panel.title: [line.name for line in panel.series] for panel in panels(varied)}
    assert names == {title: ["AsyncSGD", "LocalSGD"] for title in ("SGD(momentum=0.9)", "Adam")}
    offbeat.plot(varied, kind="tuning", ax=(axes := pyplot.Figure().add_subplot()))
    assert "LocalSGD, Adam" in axes.get_legend_handles_labels()[1]
