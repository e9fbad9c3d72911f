"""Legends, ticks and captions have units, and fit their figure."""

from itertools import pairwise

import pytest
from matplotlib.figure import Figure

import offbeat
from offbeat.charts.drawing import draw
from offbeat.charts.model import Chart, Mark, Panel, Series
from offbeat.experiments.description import describe
from offbeat.methods import AsyncSGD
from offbeat.results.reading.rankings import rankings
from offbeat.runs.setting_text import legend_label, setup_text
from offbeat.testing import simulated, small_experiment


def on_cluster(**settings):
    return small_experiment(AsyncSGD(), cluster=offbeat.Cluster(workers=2, **settings), steps=2)


def drawn(names, positions=(1,), **options):
    series = [Series(name, [Mark(x, [1]) for x in positions]) for name in names]
    return draw(Chart(x="x", panels=[Panel(y="y", series=series)], **options))


@pytest.mark.parametrize(
    ("setting", "text", "expected"),
    [
        ("cluster.backbone.bandwidth", "1250000.0", "bandwidth 10 Mbit/s"),
        ("cluster.access.1.up", "1.25e+09", "up 10 Gbit/s"),
        ("cluster.latency", "0.05001", "latency 50.01 ms"),
        ("cluster.server_work", "2", "server work 2 s"),
        ("cluster.latency", "50ms", "latency 50ms"),
        ("problem.bandwidth", "2", "bandwidth 2"),
    ],
)
def test_only_the_numbers_of_a_cluster_get_units(setting, text, expected):
    assert legend_label(setting, text) == expected


def test_legends_have_units_while_rows_keep_their_names():
    runs = [simulated(on_cluster(bandwidth=rate)) for rate in ("10Mbit/s", "1Gbit/s")]
    result = offbeat.compare_runs(runs, varying="cluster.bandwidth")
    plain = ["AsyncSGD, bandwidth 1.25e+06", "AsyncSGD, bandwidth 1.25e+08"]
    shown = ["AsyncSGD, bandwidth 10 Mbit/s", "AsyncSGD, bandwidth 1 Gbit/s"]
    assert list(result.runs) == plain
    assert list(rankings(runs)[0].groups) == shown
    assert result.plot(ax=Figure().add_subplot()).get_legend_handles_labels()[1] == shown
    for slow, fast in (plain, shown):
        (ranking,) = rankings(runs, baseline=fast, labels={slow: "slow"})
        assert list(ranking.groups) == ["slow", shown[1]]


def test_a_caption_names_a_latency_that_was_set_and_applies_to_all_runs():
    slow = describe(on_cluster(latency="50ms"))
    assert "1 Gbit/s links, 50 ms latency." in setup_text([(slow, "simulated")])
    assert "latency" not in setup_text([(slow, "simulated")], ["cluster.latency"])
    assert "latency" not in setup_text([(slow, "processes")])
    assert "latency" not in setup_text([(describe(on_cluster()), "simulated")])


@pytest.mark.parametrize("size", [4, 32])
def test_a_legend_with_matrices_fits_and_tells_them_apart(size):
    matrices = [[[0.5] * size] * (size - 1) + [[last] * size] for last in (0, 1)]
    figure = drawn(f"StochasticGradientPush(topology=WeightedGraph(weights={W}))" for W in matrices)
    (legend,) = figure.legends
    assert legend.get_window_extent().width <= figure.bbox.width
    assert figure.get_figheight() < 4
    assert len({text.get_text() for text in legend.texts}) == 2


@pytest.mark.parametrize(
    ("positions", "log"), [([0, 0.04, 2, 16, 64, 256], False), (range(12_000, 36_000, 2000), True)]
)
def test_tick_labels_do_not_overlap(positions, log):
    (axes,) = drawn([""], positions, discrete=True, log=log, size=(2, 2)).axes
    low, high = axes.get_xlim()
    labels = [label for label in axes.get_xticklabels() if low <= label.get_position()[0] <= high]
    boxes = [label.get_window_extent() for label in labels if label.get_text()]
    assert len(boxes) >= 3
    assert not any(left.overlaps(right) for left, right in pairwise(boxes))
