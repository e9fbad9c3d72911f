"""The PNG plots of runs, including runs that are large, failed or truncated."""

import dataclasses
import functools

import numpy as np
import pytest
import torch
from matplotlib.colors import to_rgb
from matplotlib.image import imread

from offbeat import Budget, Cluster, simulate
from offbeat.charts.palette import COLORS
from offbeat.cli.output import nodes, summary_lines
from offbeat.core.trace import Trace
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.report import plots
from offbeat.report.html.timeline import timeline_data
from offbeat.report.plots import plot_metric, plot_run, plot_timelines


def run_of(method, problem=None, **settings):
    settings.setdefault("cluster", Cluster(workers=4, slow={2: 4.0}))
    settings.setdefault("budget", Budget(samples=3200))
    return simulate(method, problem, **settings)


@pytest.fixture(scope="module")
def asynchronous():
    return run_of(AsyncSGD())


@pytest.fixture(scope="module")
def synchronous():
    return run_of(AllReduceSGD())


def share(path, colour):
    """Return the fraction of an image's pixels that have the given color."""
    pixels = imread(path)[..., :3]
    return float((np.abs(pixels - np.array(to_rgb(colour))).max(axis=-1) < 0.02).mean())


def test_the_accuracy_plot_has_a_curve_per_method(asynchronous, synchronous, tmp_path):
    path = plot_metric({"a": [asynchronous], "b": [synchronous]}, tmp_path)
    assert path == tmp_path / "accuracy.png"
    assert [share(path, color) > 5e-4 for color in COLORS[:3]] == [True, True, False]
    assert 0.5 < share(path, "white") < 0.99


def test_timelines_show_more_waiting_for_a_synchronous_than_an_asynchronous_method(
    asynchronous, synchronous, tmp_path
):
    shares = {}
    for name, run in (("async", asynchronous), ("sync", synchronous)):
        (tmp_path / name).mkdir()
        path = plot_timelines({name: run}, tmp_path / name)
        shares[name] = {
            colour: share(path, colour)
            for colour in (plots.COMPUTING, plots.WAITING, plots.TRANSFERRING)
        }
        assert shares[name][plots.COMPUTING] > 0.05
        assert shares[name][plots.TRANSFERRING] > 1e-3
    # Three of four workers wait for the slow one three quarters of the time.
    assert shares["sync"][plots.WAITING] > 3 * shares["async"][plots.WAITING] > 0


def test_a_trace_that_ended_early_is_drawn_as_far_as_it_goes(asynchronous, tmp_path):
    """A real run's timeline begins in the middle."""
    trace = Trace()
    trace.merge(asynchronous.trace)
    trace.cut(round(1e9 * asynchronous.seconds / 4))
    run = dataclasses.replace(asynchronous, mode="processes", trace=trace)
    assert run.busy == pytest.approx(asynchronous.busy, abs=0.1)
    assert share(plot_timelines({"cut": run}, tmp_path), plots.COMPUTING) > 0.05
    drawn = timeline_data(run, most=50)
    (begin, end), (first, last) = drawn["view"], drawn["kept"]
    assert first <= begin < end <= last <= drawn["seconds"] < asynchronous.seconds / 3


def test_timeline_bars_are_clipped_to_the_window():
    rows = [(0, 0, 10, 0.0), (0, 10, 30, 0.0), (0, 30, 50, 0.0), (1, 0, 50, 0.0)]
    table = np.array(
        [(node, start * 10**6, end * 10**6, loss) for node, start, end, loss in rows],
        dtype=[("node", "i4"), ("start_ns", "i8"), ("end_ns", "i8"), ("loss", "f8")],
    )
    bars = plots._bars(table, "node", 0, start=0.020, span=0.020)
    assert [pytest.approx(bar) for bar in bars] == [(20.0, 10.0), (30.0, 10.0)]


@pytest.mark.slow
def test_many_workers_and_a_problem_without_accuracy_are_plotted(tmp_path):
    run = run_of(LocalSGD(), LeastSquares(samples=400), cluster=Cluster(workers=40))
    assert [path.name for path in plot_run(run, tmp_path)] == ["loss.png", "timeline.png"]
    assert share(tmp_path / "timeline.png", plots.COMPUTING) > 0.05


def test_a_run_that_failed_at_once_is_plotted(tmp_path):
    run = run_of(AllReduceSGD(), optimizer=functools.partial(torch.optim.SGD, lr=1e30))
    assert run.error
    assert all(path.is_file() for path in plot_run(run, tmp_path))


def test_the_summary_describes_the_numbers_of_workers_and_servers():
    assert nodes(SGD(), 1) == "1 worker"
    assert nodes(AsyncSGD(), 4) == "4 workers + 1 server"
    assert nodes(AsyncSGD(servers=2), 4) == "4 workers + 2 servers"
    assert nodes(AsyncSGD(servers=2, colocated=True), 4) == ("4 workers, 2 colocated servers")


def test_the_summary_shows_the_stop_reason_and_notes(asynchronous):
    lines = dict(
        summary_lines(dataclasses.replace(asynchronous, stop="error", notes=["node 1 left"]))
    )
    assert lines["stopped"] == "error"
    assert lines["note"] == "node 1 left"
    assert lines["run"] == "AsyncSGD on Digits, simulated: 4 workers + 1 server"
    assert f"{asynchronous.metrics[-1].accuracy:.2%}" in lines["test"]
