"""The figure of the distribution of staleness."""

from collections import Counter

import numpy as np
import pytest
from matplotlib import pyplot

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AsyncSGD, FedBuff, SyncSGD
from offbeat.report.runs.staleness import staleness_chart
from offbeat.results.reading.rankings import rankings
from offbeat.testing.experiments import Quadratic, simulated, small_experiment

UNEVEN = Cluster(workers=3, slow={0: 5.0})


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def run_of(method, **settings):
    return simulated(small_experiment(method, steps=20, cluster=UNEVEN, **settings))


def shares(values):
    return {value: count / len(values) for value, count in Counter(values).items()}


def drawn(groups):
    (panel,) = staleness_chart(*rankings(groups)).panels
    return {s.name: {m.x: m.mean for m in s.marks if m.mean} for s in panel.series}


def legend_of(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_one_run_has_a_line_for_each_worker():
    steps = (run := run_of(AsyncSGD())).trace.to_dataframe("steps").groupby("worker")["staleness"]
    assert drawn({"run": [run]}) == {f"worker {k}": shares(values) for k, values in steps}
    assert legend_of(offbeat.plot(run, "staleness")) == ["worker 0", "worker 1", "worker 2"]
    figure = offbeat.plot(run, kind="staleness", labels={"worker 0": "slow"})
    assert legend_of(figure)[0] == "slow"


def test_several_runs_have_a_line_for_each_series_with_the_values_of_run_staleness():
    buffered, seeds = run_of(FedBuff(local_steps=2)), [run_of(AsyncSGD(), seed=k) for k in (0, 1)]
    lines = drawn({"buffered": [buffered], "async": seeds})
    assert lines["buffered"] == shares(buffered.staleness)
    assert lines["async"] == pytest.approx(shares(np.concatenate([run.staleness for run in seeds])))
    assert drawn({"sync": [run_of(SyncSGD())]}) == {"sync": {0: 1.0}}


def test_a_recorded_metric_of_that_name_wins():
    run = run_of(AsyncSGD(), track=[lambda state: {"staleness": 1.0}])
    assert "staleness" in offbeat.plot(run, "staleness").axes[0].get_ylabel()
    with pytest.raises(ValueError, match="a figure of staleness has fixed axes"):
        offbeat.plot(run, kind="staleness", x="samples")


def test_a_sweeps_directory_can_be_drawn_but_not_loaded_as_a_run(tmp_path):
    over, budget = {"cluster.workers": [2, 3, 4]}, Budget(samples=160)
    offbeat.run_sweep(AsyncSGD(), Quadratic(), over=over, budget=budget, directory=tmp_path)
    figure = offbeat.plot(tmp_path, kind="staleness", where={"cluster.workers": [2, 4]})
    assert legend_of(figure) == ["AsyncSGD, workers 2", "AsyncSGD, workers 4"]
    with pytest.raises(ValueError, match=r"holds a sweep, not one run.*compare_runs.*plot"):
        offbeat.load_run(tmp_path)


def test_arrays_are_lists_and_a_live_simulation_is_not_advanced():
    live = offbeat.LiveSimulation(AsyncSGD(), Quadratic(), cluster=UNEVEN)
    with pytest.raises(ValueError, match=r"pass its result\(\)"):
        offbeat.plot(live)
    assert next(live).samples == Quadratic().batch_size
    arrays = {"labels": np.array(["a"]), "size": np.array([4, 3])}
    figure = offbeat.plot(live.result(), np.array(["loss", "train_loss"]), **arrays)
    assert figure.get_size_inches().tolist() == [4, 3]
