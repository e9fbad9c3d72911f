"""Runs on several clusters take a baseline, and can be drawn against their workers."""

from functools import cache, partial

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import SGD, AllReduceSGD, Hogwild
from offbeat.problems import Digits, LeastSquares

METHODS = (Hogwild, AllReduceSGD)
WORKERS = (1, 2, 4)


@cache
def simulate(method, workers, lr):
    return offbeat.simulate(
        method(),
        LeastSquares(batch_size=16),
        cluster=Cluster(workers=workers),
        optimizer=partial(torch.optim.SGD, lr=lr),
        budget=Budget(samples=640),
    )


def compared(runs, **options):
    return offbeat.compare_runs(runs, varying=["cluster.workers"], **options)


def drawn_lines(results):
    """Return the heights of each line of the final loss against the workers."""
    axes = offbeat.plot(results, "final-loss", x="cluster.workers").axes[0]
    lines = (line for line in axes.lines if tuple(line.get_xdata()) == WORKERS)
    return {tuple(line.get_ydata()) for line in lines}


def losses(runs):
    return tuple(run.metrics[-1].loss for run in runs)


@pytest.mark.parametrize("read", [list, compared])
def test_a_rate_that_grows_with_the_workers_stays_on_one_line(read):
    lines = [[simulate(method, n, 0.01 * n) for n in WORKERS] for method in METHODS]
    assert drawn_lines(read([*lines[0], *lines[1]])) == set(map(losses, lines))


@pytest.mark.parametrize("read", [list, compared])
def test_rates_that_are_crossed_with_the_workers_get_a_line_each(read):
    lines = [[simulate(Hogwild, n, lr) for n in WORKERS] for lr in (0.01, 0.02)]
    assert drawn_lines(read([*lines[0], *lines[1]])) == set(map(losses, lines))


def test_the_row_on_one_machine_is_no_point_of_a_reread_comparison():
    result = offbeat.compare_methods(
        [SGD(), Hogwild()],
        simulate(Hogwild, 2, 0.01).experiment,
        varying={"cluster.workers": [2, 4]},
        tune="none",
        seeds=[0],
    )
    for source in result, offbeat.compare_runs(result):
        axes = offbeat.plot(source, "final-loss", x="cluster.workers").axes[0]
        assert axes.get_xlim()[0] > 1


def test_tables_figures_and_exports_share_a_baseline(tmp_path):
    runs = [simulate(Hogwild, n, 0.01) for n in WORKERS]
    name = "Hogwild, workers 2"
    plain = compared(runs, target="loss")
    chosen = compared(runs, target="loss", baseline=name)
    for table in chosen.table(), plain.table(baseline=name):
        speedups = [row[table.head.index("speedup")] for row in table.rows]
        assert speedups.index("1.00\u00d7") == 1
    assert "Speedups refer to Hogwild, workers 1." in plain.table().note
    assert "workers 4." in chosen.table(baseline="Hogwild, workers 4").note
    for figure in offbeat.plot(chosen, "speedup"), offbeat.plot(plain, "speedup", baseline=name):
        heights = figure.axes[0].lines[0].get_ydata()
        assert heights[0] < heights[1] == 1
    (path, *_) = offbeat.export_results(chosen, "latex", tmp_path)
    assert f"Speedups refer to {name}." in path.read_text(encoding="utf-8")


@pytest.mark.parametrize("name", ["Hogwild", "", 1])
def test_a_baseline_must_name_one_row(name):
    with pytest.raises(ValueError, match=r"unknown baseline .* from 'Hogwild, workers 1'"):
        compared([simulate(Hogwild, n, 0.01) for n in WORKERS], baseline=name)


@pytest.mark.parametrize(("problem", "hard"), [(LeastSquares(), "loss=1e-9"), (Digits(), 1.0)])
def test_a_speedup_without_a_reached_target_is_refused_with_a_remedy(problem, hard):
    settings = {"cluster": Cluster(workers=2), "budget": Budget(samples=320)}
    runs = [offbeat.simulate(method(), problem, **settings) for method in METHODS]
    plain = offbeat.compare_runs(runs, baseline="Hogwild")
    for result in plain, offbeat.compare_runs(runs, target=hard):
        with pytest.raises(ValueError, match=f"'speedup' needs a target .*\"{plain.measure}\""):
            result.table(["loss", "speedup"])
    assert "speedup" in offbeat.compare_runs(plain, target=plain.measure).table(["speedup"]).head
