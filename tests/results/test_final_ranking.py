"""Without a target, the final value ranks."""

import re
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from offbeat import (
    Budget,
    Cluster,
    compare_methods,
    compare_runs,
    export_results,
    run_sweep,
    write_report,
)
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import Digits, LeastSquares
from offbeat.report.tables import comparison_tables
from offbeat.results.ranking.answer import Standings
from offbeat.results.reading.rankings import rankings
from offbeat.runs.setting_text import training_text
from offbeat.schedule import Cosine
from offbeat.testing import simulated, small_experiment
from offbeat.textio.csv_output import read_rows, write_rows
from offbeat.training.schedulers import unfit_schedule
from tests.support.curves import with_losses
from tests.support.failures import raised

SMALL = {"cluster": Cluster(workers=2), "budget": Budget(samples=640), "evaluate_every": 160}


@pytest.fixture(scope="module")
def row():
    """Return a function that makes a method's runs with these final losses, one per seed."""
    methods = AllReduceSGD(), AsyncSGD(), LocalSGD(local_steps=1)
    bases = {type(m): simulated(small_experiment(m, steps=2)) for m in methods}

    def make(method, losses, seconds=1.0, stop="samples", **settings):
        base = bases[method]
        for seed, loss in enumerate(losses):
            ends = [replace(base.metrics[0], loss=9.0), replace(base.metrics[-1], loss=loss)]
            experiment = replace(base.experiment, seed=seed, **settings)
            yield replace(base, metrics=ends, experiment=experiment, seconds=seconds, stop=stop)

    return lambda *args, **settings: list(make(*args, **settings))


def test_the_best_accuracy_is_a_column_that_does_not_rank(row):
    def peaking(runs, peak):
        for run in runs:
            first, last = run.metrics
            middle = replace(last, samples=last.samples // 2, accuracy=peak)
            run.metrics = [replace(first, accuracy=0.1), middle, replace(last, accuracy=0.5)]
        return runs

    runs = peaking(row(AllReduceSGD, [1, 1]), 0.6) + peaking(row(AsyncSGD, [2, 2]), 0.9)
    comparison = compare_runs(runs)
    lines = str(comparison.table(columns=["best_accuracy"])).splitlines()
    assert lines[0].split()[1:] == ["best", "test", "accuracy"]
    assert [line.split()[:2] for line in lines[1:3]] == [
        ["AllReduceSGD", "60.0%"],
        ["AsyncSGD", "90.0%"],
    ]
    assert "best test accuracy" not in str(comparison.table())


def answer(runs):
    return rankings(runs)[0].answer


def test_the_best_row_is_set_against_the_baseline_or_else_the_runner_up(row):
    others = row(AsyncSGD, [2.1, 3.2, 4.3], 2.6) + row(LocalSGD, [2.5, 3.5, 4.5])
    result = compare_runs(row(AllReduceSGD, [1, 2, 3], 5.2) + others)
    assert result.answer == (
        "AllReduceSGD ends with the best test loss, 2.000, after 5.20 simulated seconds. "
        "AsyncSGD ends 1.2 higher (90% interval: 1.0 to 1.4), after 2.60. "
        "LocalSGD(local_steps=1) ends worst, at 3.500."
    )
    assert result.answer == answer(result)
    assert str(result) == f"{result.table()}\n{result.answer}"
    assert repr(result) == "Comparison(methods=3, seeds=(0, 1, 2))"
    assert "seconds" in result.table().head
    assert "AllReduceSGD ends 3.8 higher" in answer(row(AllReduceSGD, [6, 7, 8]) + others)


@pytest.mark.slow
def test_two_equal_methods_get_a_winner_in_about_one_of_ten_seed_triples(row):
    runs = row(AllReduceSGD, [1] * 3) + row(AsyncSGD, [1] * 3)
    result, generator, winners = compare_runs(runs), np.random.default_rng(0), []
    for _ in range(200):
        luck = generator.normal(3, 0.5, 3)  # A seed is lucky for both methods.
        for run, loss in zip(runs, (luck + generator.normal(0, 0.1, (2, 3))).flat, strict=True):
            run.metrics[-1] = replace(run.metrics[-1], loss=loss)
        winners.append("too close to call" not in Standings(table=result.ranked).answer)
    assert 0.05 <= np.mean(winners) <= 0.15


def test_an_answer_names_at_most_three_rivals(row):
    noise = np.random.default_rng(0).normal(0, 0.3, (7, 3))
    runs = [
        run
        for delay, losses in enumerate(noise - noise.mean(1, keepdims=True))
        for run in row(AsyncSGD, 2 + delay / 1000 + losses, delay=delay)
    ]
    text = answer(runs + row(AsyncSGD, [8, 8, 8], delay=9))
    assert text.startswith("The final test loss is too close to call for AsyncSGD, delay 0; ")
    assert (len(set(re.findall(r"delay \d", text))), "; and 3 more." in text) == (4, True)


def test_rows_that_tie_are_ordered_by_their_time(row):
    runs = [
        run
        for bandwidth, seconds in ((1e6, 8.0), (1e9, 2.0), (1e7, 3.0))
        for run in row(
            AsyncSGD, [1, 2, 3], seconds, cluster=Cluster(workers=4, bandwidth=bandwidth)
        )
    ]
    (ranking,) = rankings(runs)
    slow, fast, _ = ranking.groups
    assert ranking.order == [1, 2, 0]
    assert ranking.answer.startswith("The final test loss ties for all 3 rows. ")
    assert f"{fast} finishes first, and {slow} takes 4.00 times as long." in ranking.answer


def test_a_time_budget_has_no_times_and_different_budgets_are_named(row):
    timed = {"stop": "seconds", "budget": Budget(seconds=1)}
    runs = row(AllReduceSGD, [1], **timed)
    assert answer(runs + row(AsyncSGD, [2], **timed)) == (
        "AllReduceSGD ends with the best test loss, 1.000. AsyncSGD ends 1.0 higher. "
        "One seed is too few to rank the methods."
    )
    assert "The budgets of these runs differ." in answer(runs + row(AsyncSGD, [2]))


def test_an_answer_names_the_rows_whose_schedule_does_not_fit(row):
    unfit = [replace(run, notes=unfit_schedule("it ended early")) for run in row(AsyncSGD, [2])]
    text = answer(row(AllReduceSGD, [1]) + unfit)
    assert text.endswith("The learning rate schedule does not fit the runs of AsyncSGD.")


def test_a_row_that_failed_never_wins(row):
    failed = row(AsyncSGD, [1, 1, 1])
    failed[0] = replace(failed[0], error=raised("KeyError: 'x'"))
    assert answer(failed + row(AllReduceSGD, [2, 2, 2])) == (
        "AllReduceSGD ends at test loss 2.000, after 1.00 simulated seconds. "
        "AsyncSGD: 1 of 3 failed."
    )


def test_a_budget_that_stops_at_a_loss_ranks_by_the_time_to_stop(row):
    budget = Budget(samples=32, train_loss=1e-9)
    runs = row(AllReduceSGD, [1, 1, 1], 4.0, "train_loss", budget=budget)
    runs += row(AsyncSGD, [2, 2, 2], 2.0, "train_loss", budget=budget)
    runs += row(LocalSGD, [0.5] * 3, 1.0, "seconds", budget=budget)
    (ranking,) = rankings(runs)
    assert ranking.order == [1, 0, 2]
    assert ranking.answer.startswith(
        "AsyncSGD reaches training loss 1e-09 in 2.00 ± 0.00 simulated seconds, 2.00 times as fast"
    )


def test_a_missed_target_is_followed_by_the_final_values(row):
    runs = row(AllReduceSGD, [2, 3, 4]) + row(AsyncSGD, [1, 2, 3])
    missed = compare_runs(runs, target="loss=0.1").answer
    assert missed == f"No run reached test loss 0.1. {answer(runs)}"


def test_the_default_target_does_not_rank_even_on_digits(row):
    def reaching(runs, **settings):
        for run in runs:
            metrics = [replace(each, accuracy=0.95 * k) for k, each in enumerate(run.metrics)]
            yield replace(run, metrics=metrics, experiment=replace(run.experiment, **settings))

    runs = row(AllReduceSGD, [1]) + row(AsyncSGD, [2])
    digits, other = list(reaching(runs, problem=Digits(batch_size=4))), list(reaching(runs))
    assert "93%" not in compare_runs(digits).answer
    assert "reaches 93% test accuracy" in compare_runs(other, target=0.93).answer
    result = compare_runs(other)
    assert "reaches 80% test accuracy" in replace(result, target=0.8).answer
    shown = [column.header for table in comparison_tables(result) for column in table.columns]
    assert "93%" not in " ".join([answer(digits), str(result), repr(result), *shown])
    assert result.table(["seconds_to_target"]).head[-1] == "seconds to 93%"
    assert result.to_dataframe()["seconds_to_target"].notna().all()


@pytest.mark.parametrize(
    ("options", "is_given", "was_given"),
    [
        ({}, False, False),
        ({"target": 0.93, "tune_for": "final"}, True, False),
        ({"tune_for": "time"}, True, True),
    ],
)
def test_a_directory_remembers_whether_its_target_was_given(options, is_given, was_given, tmp_path):
    result = compare_methods(
        [AsyncSGD()],
        Digits(hidden=4),
        rates=[0.1],
        seeds=[0],
        directory=tmp_path,
        **SMALL,
        **options,
    )
    for text in (result.answer, compare_runs(tmp_path).answer, answer(tmp_path)):
        assert text.startswith("No run reached 93%") == is_given
    (saved,) = read_rows(tmp_path / "comparison.csv")
    del saved["target_given"]  # As in offbeat 0.9.0.
    write_rows(tmp_path / "comparison.csv", list(saved), [saved.values()])
    assert answer(tmp_path).startswith("No run reached 93%") == was_given


@pytest.mark.slow
def test_an_answer_about_time_says_if_final_values_were_tuned():
    compare = partial(
        compare_methods, [AsyncSGD()], LeastSquares(), rates=[0.01, 0.03], seeds=[0], **SMALL
    )
    final = compare(target="loss")
    assert "tuned for the final value, so these times may be longer than necessary" in final.answer
    assert "tuned" not in compare(target=f"loss={2 * final.target}", tune_for="time").answer
    assert "tuned" not in compare().answer


@pytest.mark.parametrize("bandwidths", [[1e6, 1e8], [1e8, 1e6]])
def test_a_speedup_refers_to_the_baseline_with_the_same_settings(row, bandwidths):
    times = {AllReduceSGD: {1e6: 40, 1e8: 2}, AsyncSGD: {1e6: 10, 1e8: 1}}
    runs = [
        with_losses(run, [2] * 8 + [1], interval=times[method][bandwidth] / 8)
        for method in times
        for bandwidth in bandwidths
        for run in row(method, [1] * 3, cluster=Cluster(workers=4, bandwidth=bandwidth))
    ]
    result = compare_runs(runs, target="loss=1", varying=["cluster.bandwidth"])
    speedups = [1, 1, *({1e6: 4, 1e8: 2}[bandwidth] for bandwidth in bandwidths)]
    for table in (result.summary, rankings(runs, "loss=1")[0].table):
        assert [value for _, value in table.columns["speedup"].cells] == speedups
    assert "2.00 times as fast as AllReduceSGD, bandwidth 800 Mbit/s" in result.answer
    alone = compare_runs(runs[:6], target="loss=1", varying=["cluster.bandwidth"])
    shown = f"{8e-6 * bandwidths[0]:g} Mbit/s"
    assert f"Speedups refer to AllReduceSGD, bandwidth {shown}." in alone.table().note
    explicit = rankings(runs, "loss=1", baseline=next(iter(result.runs)))[0].table
    first = times[AllReduceSGD][bandwidths[0]]
    assert max(value for _, value in explicit.columns["speedup"].cells) == first


def test_the_training_settings_have_no_addresses(row):
    runs = [row(AsyncSGD, [1], optimizer=lambda p: torch.optim.SGD(p))[0] for _ in range(2)]
    assert training_text([run.description for run in runs]).startswith("Optimizer: <lambda>. ")


@pytest.mark.slow
def test_a_sweep_shows_its_titles_its_figure_and_its_training_settings(tmp_path):
    rows = run_sweep(
        AsyncSGD(),
        Digits(hidden=4, batch_size=8),
        {"cluster.bandwidth": [1e4, 1e8]},
        optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.5),
        schedule=Cosine(),
        directory=tmp_path / "sweep",
        **SMALL,
    )
    assert str(rows).startswith("Final test accuracy (%)\nbandwidth")
    assert "\nSimulated seconds\n" in str(rows)
    settings = "Optimizer: SGD(momentum=0.5). Batch size per worker: 8. Schedule: Cosine."
    for source, figures in ((rows, 1), (tmp_path / "sweep", 1), (rows.runs[:1], 0)):
        page = write_report(source, tmp_path / "report.html").read_text()
        assert (page.count('<figure class="sweep">'), page.count(settings)) == (figures, 1)
    files = export_results(tmp_path / "sweep", "document", tmp_path / "paper")
    assert tmp_path / "paper/sweep-seconds.pdf" in files
    texts = {file.stem: file.read_text() for file in files if file.suffix == ".tex"}
    counts = {name: text.count(settings) for name, text in texts.items()}
    assert counts == {"main": 1, "setup": 0, "sweep": 1, "sweep-seconds": 1}
    assert "".join(texts.values()).count("One seed is too few") == 1
