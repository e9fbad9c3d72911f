"""Comparisons, sweeps and analyses name and group their runs alike."""

import csv
import re
import statistics
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from matplotlib.figure import Figure

import offbeat
from offbeat import compare_methods
from offbeat.charts.look import relabel_exhibits
from offbeat.charts.model import EMPTY_CELL
from offbeat.cli import main
from offbeat.cluster import Constant
from offbeat.compare import compare_runs
from offbeat.methods import DPSGD, SGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.report.html.progress import progress_view
from offbeat.report.html.summary import ranking_view
from offbeat.report.ready_made import exhibits_of
from offbeat.report.runs.curves import chart_of, final_exhibits
from offbeat.results.reading.rankings import rankings
from offbeat.runs.naming import group_runs, value_key, value_label
from offbeat.sweep import Row, Rows
from offbeat.testing import simulated, small_experiment
from offbeat.topology import Complete
from tests.support.curves import with_losses

SMALL = "--problem.hidden 2 --budget.samples 128 --evaluate_every 128 --jobs 1"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows_of(path):
    return list(csv.DictReader(Path(path).read_text("utf-8").splitlines()))


def test_run_names_show_the_setting_that_differs_even_if_it_has_its_default_value():
    base = simulated(small_experiment(AsyncSGD(), steps=2))

    def names(*changes):
        runs = [with_losses(base, [2, 1], seed=k, **own) for own in changes for k in (0, 1)]
        groups = group_runs(runs)
        assert [group.members for group in groups] == [[k, k + 1] for k in range(0, len(runs), 2)]
        return [group.name for group in groups]

    ring, complete = {"method": DPSGD()}, {"method": DPSGD(topology=Complete())}
    assert names(ring, complete) == ["Ring", "Complete"]
    assert names(ring, complete, {}) == [
        "DPSGD(topology=Ring)",
        "DPSGD(topology=Complete)",
        "AsyncSGD",
    ]
    assert names({"method": LocalSGD()}, {"method": LocalSGD(local_steps=3)}) == [
        f"LocalSGD(local_steps={LocalSGD().local_steps})",
        "LocalSGD(local_steps=3)",
    ]
    assert names({}, {"delay": 2}) == ["AsyncSGD, delay 0", "AsyncSGD, delay 2"]
    plain, heavy = (partial(torch.optim.SGD, lr=0.1, **own) for own in ({}, {"momentum": 0.9}))
    adam = partial(torch.optim.Adam, lr=0.5)
    assert names(*({"optimizer": each} for each in (plain, heavy, adam))) == [
        "SGD, momentum 0",
        "SGD, momentum 0.9",
        "Adam",
    ]
    assert names({"optimizer": heavy}, {"optimizer": adam}) == ["SGD(momentum=0.9)", "Adam"]
    runs = [with_losses(base, [2, 1], **own) for own in (ring, complete)]
    (ranking,) = rankings(runs, baseline="DPSGD(topology=Complete)", labels={"DPSGD": "sparse"})
    assert (list(ranking.groups), ranking.table.baseline.label) == (
        ["sparse", "Complete"],
        "Complete",
    )
    assert ranking.table.setup.startswith("Method: DPSGD. ")


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("cluster.slow", "{}", "no slow workers"),
        ("cluster.slow", "{0: 4.0, 3: 4}", "workers 0, 3 are 4\u00d7 slower"),
        ("cluster.slow", "{1: 2, 2: 8}", "workers 1, 2 are 2\u00d7, 8\u00d7 slower"),
        ("cluster.faults", "[{kind: crash, at: 1}, {at: 2}]", "faults: kind crash, at 1; at 2"),
    ],
)
def test_mappings_are_put_into_words_except_in_the_names_of_folders(name, text, words):
    assert value_label(name, text) == words
    assert value_key(name, text) == f"{name.removeprefix('cluster.')} {text}"


def test_batch_sizes_are_compared_in_epochs_unless_each_has_its_own_time():
    base = simulated(small_experiment(SGD(), workers=1, steps=2))

    def run(size, seconds):
        problem = replace(base.experiment.problem, batch_size=size)
        cluster = replace(base.experiment.cluster, compute=Constant(seconds=seconds))
        # A larger batch reaches the target in less time, but in more epochs.
        made = with_losses(base, [4, 1], interval=1 / size, problem=problem, cluster=cluster)
        made.metrics = [replace(row, epoch=k * size) for k, row in enumerate(made.metrics)]
        return made

    runs = [run(size, 0.01) for size in range(1, 7)]
    (ranking,) = rankings(runs, "loss=2")
    assert ranking.answer.startswith("SGD, batch size 1 reaches test loss 2 in 1.00 epochs, and")
    assert ranking.table.table().keys == [
        "learning_rate",
        "test_loss",
        "f1",
        "epochs_to_2",
        "sent_mb",
    ]
    assert next(iter(progress_view(ranking)["axes"])) == "epoch"
    assert [row["shown"] for row in ranking_view(ranking)["rows"]] == [True] * 6
    axes = Figure().subplots()
    offbeat.plot(runs, ax=axes)
    assert axes.get_xlabel() == "epochs"
    (ranking,) = rankings([run(1, 0.01), run(2, 0.02)], "loss=2")
    assert "0.50 simulated seconds" in ranking.answer


def test_tables_and_legends_show_runs_that_ended_off_their_training_loss():
    base = simulated(small_experiment(SGD(), workers=1, steps=2))

    def run(train_loss, **settings):
        budget = replace(base.experiment.budget, train_loss=0.2)
        made = with_losses(base, [4, 1], budget=budget, **settings)
        rows = [made.metrics[0], replace(made.metrics[1], train_loss=train_loss)]
        return replace(made, metrics=rows, stop="train_loss")

    (ranking,) = rankings([run(0.199), run(0.15, delay=2)])
    table = ranking.table.table()
    assert [row[1 + table.keys.index("training_loss")] for row in table.rows] == [
        "0.1990",
        "0.1500",
    ]
    assert "SGD, delay 2: the run ended at training loss 0.15, not at its target" in table.note
    assert chart_of(ranking, ["loss"]).caption.endswith("it passed the target too fast.")
    assert "training loss" in ranking_view(ranking)["columns"]
    (chart,) = final_exhibits(ranking).charts.values()
    assert "Final training loss: 0.150 to 0.199." in chart.caption
    assert chart.caption.endswith("1 of 2 ended off the target.")


@pytest.mark.slow
def test_a_comparison_varies_a_setting_of_the_methods_that_have_it(capsys):
    line = f"compare LocalSGD DiLoCo SGD --workers 2 --tune none --seeds 0 {SMALL} --out out"
    default = LocalSGD().local_steps
    assert main([*line.split(), "--varying", f"method.local_steps=2,{default}"]) == 0
    assert capsys.readouterr().err.count("outer settings of DiLoCo are untuned") == 1
    (ranking,) = rankings("out")
    steps = {
        n: getattr(r.experiment.method, "local_steps", 0) for n, (r,) in ranking.groups.items()
    }
    assert steps == {
        f"{name}, local steps {k}": k for name in ("LocalSGD", "DiLoCo") for k in (2, default)
    } | {"SGD": 0}
    (chart,) = final_exhibits(ranking).charts.values()
    assert (chart.x, chart.names) == ("local steps", ["LocalSGD", "DiLoCo"])
    assert main([*line.split(), "--varying", "method.outer_lr=1", "--out=b"]) == 0
    assert "untuned" not in capsys.readouterr().err


@pytest.mark.slow
def test_optimizers_are_tuned_and_compared_over_batch_sizes(capsys):
    line = f"compare AllReduceSGD --workers 1 --rates 0.01,0.1 --extend 0 {SMALL} --out out"
    varying = "--seeds 0 --varying optimizer=LARS,LAMB --varying problem.batch_size=32,64"
    assert main([*line.split(), *varying.split(), "--trials", "3"]) == 0
    said = capsys.readouterr()
    assert "--trials has no effect with the default search" in said.err
    assert "compared in epochs" in said.out
    assert not re.search(r"\bseconds\s|consensus| at [\d.]+ s", said.out)
    assert Path("out/final-accuracy.png").is_file()
    finals, trials = rows_of("out/comparison.csv"), rows_of("out/grid.csv")
    saved = compare_runs("out")
    assert [len(entry.trials) for entry in saved.entries] == [6] * 4
    assert len(trials) == 24
    (ranking,) = rankings("out", labels=["A", "B"])
    assert list(ranking.groups) == [f"{n}, batch size {b}" for n in "AB" for b in (32, 64)]
    for (run,), row in zip(ranking.groups.values(), finals, strict=True):
        used = run.experiment
        assert (used.optimizer.func.__name__, used.batch_size, used.optimizer.keywords["lr"]) == (
            row["optimizer"],
            int(row["problem.batch_size"]),
            float(row["rate"]),
        )
    exhibits = final_exhibits(ranking)
    chart, table = exhibits.charts["final-accuracy"], exhibits.tables["final-accuracy"]
    assert (chart.x, chart.names, table.head) == (
        "batch size",
        ["A", "B"],
        ["batch size", "A", "B"],
    )
    means = [mark.mean for series in chart.panels[0].series for mark in series.marks]
    assert means == pytest.approx([100 * float(row["accuracy"]) for row in finals])


@pytest.mark.slow
def test_the_grid_is_extended_to_the_best_learning_rate_of_each_optimizer():
    def scaled(parameters, lr):
        return torch.optim.SGD(parameters, lr=lr / 100)

    options = {"rates": [0.01, 0.1], "target": "loss", "replicas": False}
    varying = {"optimizer": [torch.optim.SGD, partial(scaled, lr=1)]}
    result = compare_methods(
        [SGD()], small_experiment(SGD(), workers=1, steps=8), varying=varying, seeds=[0], **options
    )
    plain, other = result.entries
    assert other.rate == pytest.approx(100 * plain.rate)
    assert not other.at_edge


def test_a_sweep_shows_default_learning_rates_missed_targets_and_any_metric(capsys):
    over = "--over optimizer=LARS(lr=1),LAMB --over problem.batch_size=32,64"
    over += " --budget.train_loss 0.01"
    assert main(f"sweep --method SGD --workers 1 {over} {SMALL} --out out".split()) == 0
    said = capsys.readouterr().out
    assert "Untuned default learning rate: 0.001 for LAMB. Add" in said
    assert "\nFinal training loss\n" in said
    rates = "Learning rate: 1 for LARS, 0.001 for LAMB."
    assert "runs that did not end as planned: missed the target" in said
    rows = rows_of("out/sweep.csv")
    assert rows[0]["stop"] == "sample budget reached before the target"
    exhibits = exhibits_of("out", ["parameter_norm"], None, {})
    (chart,), (table, losses) = exhibits.charts.values(), exhibits.tables.values()
    assert losses.title == "Final training loss"
    assert (chart.kind, chart.x, chart.names) == ("line", "batch size", ["LARS(lr=1)", "LAMB"])
    first = chart.panels[0].series[0]
    assert [mark.mean for mark in first.marks] == [float(r["parameter_norm"]) for r in rows[:2]]
    assert [event.note for event in first.events] == ["a run missed the target"] * 2
    assert table.rows[0][1].endswith(", missed the target")
    assert f"128 samples or training loss 0.01, whichever comes first. {rates}" in table.note
    for labels in (["a", "LAMB"], {"optimizer=LARS(lr=1)": "a"}):
        table, _ = relabel_exhibits(exhibits, labels).tables.values()
        assert table.head == ["batch size", "a", "LAMB"]


def test_the_error_bars_of_a_sweep_end_at_the_largest_possible_value():
    rows = Rows(
        Row(cell="", values={"delay": "1", "seed": str(k)}, accuracy=value, extra={"r2": value})
        for k, value in enumerate([0.7, 0.99, 0.99])
    )
    for metric, top in (("accuracy", 100), ("r2", 1)):
        (panel,) = rows.chart(metric).panels
        assert panel.band(panel.series[0].marks[0])[1] == top


@pytest.mark.slow
def test_an_analysis_averages_seeds_in_the_order_of_the_sweep():
    over = "--over method.topology=Ring,Complete --over seed=0,1"
    assert main(f"sweep --method DPSGD --workers 4 {over} {SMALL} --out runs".split()) == 0
    measures = "--measures eigenvalues,density,path --samples 16 --eigenvalues 1"
    assert main(f"analyze runs {measures} --out out".split()) == 0
    rows = rows_of("out/analysis.csv")
    assert [row["group"] for row in rows] == ["Ring", "Ring", "Complete", "Complete"]
    exhibits = relabel_exhibits(exhibits_of("out", None, None, {}), ["a", "b"])
    table, chart = exhibits.tables["analysis"], exhibits.charts["4-top-hessian-eigenvalue"]
    assert table.head == ["", "a", "b"]
    cells = {title: own for title, *own in table.rows}
    values = [float(row["top_eigenvalue"]) for row in rows[:2]]
    shown = list(map(float, re.split(" ± ", cells["top Hessian eigenvalue"][0])))
    assert shown == pytest.approx([statistics.mean(values), statistics.stdev(values)], abs=0.01)
    first, second = chart.panels[0].series[0].marks
    assert (first.x, first.values, second.x) == ("a", pytest.approx(values), "b")
    # Runs with the same seed start from the same model, so they end much closer than others.
    assert cells["distance to first run"][0] == "-"
    assert float(cells["distance to first run"][1].split()[0]) < float(rows[3]["distance"]) / 10
    assert exhibits.charts["3-from-ring-0-to-each-run-1"].title == "From a (0) to each run (1)"


def test_real_runs_are_named_by_what_took_effect_and_get_no_speedup_over_simulated_ones():
    base = simulated(small_experiment(AsyncSGD(), steps=2))
    slow = offbeat.Cluster(workers=4, slow={0: 4.0})

    def run(mode, interval=1.0, **settings):
        return replace(with_losses(base, [2, 1], interval=interval, **settings), mode=mode)

    def names(*runs):
        return [group.name for group in group_runs(runs)]

    simulation, ignored = run("simulated", cluster=slow), run("processes", cluster=slow)
    injected = run("processes", 2.0, cluster=replace(slow, bandwidth=1e3), inject=True)
    assert names(simulation, injected) == ["AsyncSGD", "AsyncSGD (real)"]
    assert names(simulation, ignored) == ["AsyncSGD, worker 0 is 4\u00d7 slower", "AsyncSGD (real)"]
    assert names(ignored, run("processes")) == ["AsyncSGD (real)"] * 2
    for runs in ([simulation, injected], [injected, simulation]):
        (ranking,) = rankings(runs, "loss=1")
        assert [text for text, _ in ranking.table.columns["speedup"].cells][1] == EMPTY_CELL
        assert "fast" not in ranking.answer
        assert "Wall-clock times are not comparable" in ranking.answer


def test_a_schedules_length_is_not_labeled_like_the_training_progress():
    assert value_label("schedule.epochs", "2") == "schedule's epochs 2"
    assert value_key("schedule.epochs", "2") == "epochs 2"


def test_only_a_tracked_validation_accuracy_is_a_percentage():
    def own(state):
        return {"validation_accuracy": 50.0}

    for entry, is_percent in (("validation", True), (own, False)):
        problem = offbeat.problems.Digits(hidden=2, batch_size=4)
        run = simulated(small_experiment(AsyncSGD(), steps=2, problem=problem, track=[entry]))
        ((_, cell),) = rankings(run)[0].table.table(["validation_accuracy"]).rows
        assert cell.endswith("%") == is_percent


def test_the_final_accuracy_of_a_regression_is_not_drawn():
    runs = [simulated(small_experiment(AsyncSGD(), steps=2))]
    for name in ("accuracy", "final-accuracy"):
        with pytest.raises(ValueError, match="'accuracy' was not recorded"):
            chart_of(rankings(runs)[0], [name], "seconds")


def test_a_folder_with_a_sweep_and_a_run_is_reported_as_the_sweep():
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16)}
    offbeat.simulate(SGD(), directory="both", **small)
    offbeat.run_sweep(AsyncSGD(), over={"seed": [0, 1]}, directory="both", plain=True, **small)
    assert list(rankings("both")[0].groups) == list(compare_runs("both").runs) == ["AsyncSGD"]
    assert offbeat.load_run("both").description.method == "SGD"


def test_a_caption_names_the_changed_settings_of_a_built_in_problem_unless_they_vary():
    problem = LeastSquares(dimension=3, samples=64, batch_size=4)
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=8)}
    over = {"problem.dimension": [2, 3]}
    sweep = offbeat.run_sweep(AsyncSGD(), problem, over, **small)
    comparison = offbeat.compare_methods([AsyncSGD()], problem, varying=over, tune="none", **small)
    for result in (sweep, comparison):
        assert "Problem: LeastSquares (samples=64)." in result.table().note
