"""The sentence that answers a comparison with a target, and its uncertainty."""

import html
from dataclasses import replace

import numpy as np
import pytest

from offbeat import compare_runs
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.report.tables import footnotes
from offbeat.results.ranking.by_time import ByTime
from offbeat.results.reading.rankings import rankings
from offbeat.testing import simulated, small_experiment
from tests.support.curves import with_losses
from tests.support.failures import DIVERGENCE


@pytest.fixture(scope="module")
def compared():
    """Return a function that compares two methods with these times to the target, one per seed."""
    bases = [simulated(small_experiment(m, steps=2)) for m in (AllReduceSGD(), AsyncSGD())]

    def run(base, seed, time, evaluations):
        losses = [3] + [2] * (evaluations - 1) + [1 if time else 2]
        return with_losses(base, losses, interval=(time or 20) / evaluations, seed=seed)

    def compare(*times, evaluations=20):
        runs = [
            run(base, seed, time, evaluations)
            for base, own in zip(bases, times, strict=True)
            for seed, time in enumerate(own)
        ]
        return compare_runs(runs, target="loss=1")

    return compare


def test_a_clear_speedup_has_a_paired_interval(compared):
    # The seeds differ much more than the methods, so only pairing can separate them.
    result = compared([2, 8.8, 29], [1, 4, 16])
    assert result.answer == (
        "AsyncSGD reaches test loss 1 in 7.00 ± 7.94 simulated seconds, 1.90 times as fast as "
        "AllReduceSGD (90% interval: 1.70 to 2.35)."
    )
    assert result.answer == rankings(result)[0].answer
    assert result.answer in html.unescape(result._repr_html_())
    assert "fastest='AsyncSGD'" in repr(result)


@pytest.mark.parametrize(
    ("slower", "evaluations", "ending"),
    [
        ([0.9, 1.3, 1.4], 20, " in 1.20 ± 0.26 (90% interval of the ratio: 0.79 to 1.76)."),
        ([1.1, 1.1, 1.1], 5, " in 1.10 ± 0.00, less than one evaluation later."),
        ([0.9, 1.2, None], 20, " does not always reach it."),
    ],
    ids=["interval", "evaluations", "missed seed"],
)
def test_a_rival_within_the_noise_is_too_close_to_call(compared, slower, evaluations, ending):
    for times, rival in (([slower, [1] * 3], "AllReduceSGD"), ([[1] * 3, slower], "AsyncSGD")):
        result = compared(*times, evaluations=evaluations)
        assert result.answer.startswith("The time to the target is too close to call for ")
        assert result.answer.endswith(rival + ending)
        assert result.answer.count("too close") == 1
        assert "times as fast" not in result.answer
        assert "fastest" not in repr(result)


def test_a_baseline_that_wins_gets_its_margin(compared):
    assert "2.00 times as fast as AsyncSGD (90%" in compared([1, 2, 3], [2, 4, 6]).answer
    missed = compared([1, 1, 1], [9, 10, None])
    assert missed.answer.endswith("seconds; AsyncSGD does not always reach it.")
    assert "fastest='AllReduceSGD'" in repr(missed)


def test_seeds_that_start_at_the_target_leave_no_interval(compared):
    runs = compared([4] * 3, [1] * 3).summary.runs
    runs = [
        with_losses(run, [1, 0.5], seed=0) if run.description.seed == 0 else run for run in runs
    ]
    result = compare_runs(runs, target="loss=1")
    assert result.answer.endswith("Too few seeds start short of the target to rank the methods.")
    assert "fastest" not in repr(result)


@pytest.mark.parametrize(("seeds", "subject"), [(1, "One seed is"), (2, "Two seeds are")])
def test_fewer_than_three_seeds_are_too_few_to_rank(compared, seeds, subject):
    result = compared([4] * seeds, [1] * seeds)
    for text in (result.answer, result.table().note):
        assert f"{subject} too few to rank the methods." in text
    assert "AllReduceSGD in 4.00" in result.answer
    assert "interval" not in result.answer
    assert "fastest" not in repr(result)


def test_a_faster_rival_that_missed_a_seed_is_named_with_its_time_and_count(compared):
    result = compared([4, 4, 4], [1, 1, None])
    assert result.answer == (
        "AllReduceSGD reaches test loss 1 in 4.00 ± 0.00 simulated seconds. "
        "AsyncSGD takes 1.00 ± 0.00 simulated seconds, but only on 2 of 3 seeds."
    )
    assert result.table(["seconds_to_target"]).rows[1] == ["AsyncSGD", "1.00 ± 0.00, 2 of 3 seeds"]
    assert "fastest" not in repr(result)
    assert "Never reached by: AsyncSGD" in compared([4, 4, None], [None] * 3).answer


def test_the_interval_covers_the_true_speedup_nine_times_in_ten(compared):
    table, generator, covered = (
        compared([2] * 3, [1] * 3, evaluations=1).summary,
        np.random.default_rng(0),
        [],
    )
    rows = [run.metrics for run in table.runs]
    for _ in range(1000):
        luck = generator.lognormal(0, 0.5, 3)  # A seed is lucky for both methods.
        times = np.outer([2, 1], luck) * generator.lognormal(0, 0.2, (2, 3))
        for metrics, time in zip(rows, times.flat, strict=True):
            metrics[-1] = replace(metrics[-1], seconds=time)
        lower, upper = ByTime(table).speedup_interval(table.baseline)
        covered.append(lower <= 2 <= upper)
    assert np.mean(covered) == pytest.approx(0.9, abs=0.025)


def test_a_rival_whose_budget_ended_first_has_not_lost(compared):
    result = compared([None] * 3, [30] * 3)  # The runs that miss the target last 20 seconds.
    assert result.answer.endswith(
        "simulated seconds. The race is undecided for AllReduceSGD, whose budget ended first, "
        "after 20.00 ± 0.00 simulated seconds; raise the budget or set only budget.seconds."
    )
    assert "fastest" not in repr(result)
    assert compared([None] * 3, [10] * 3).answer.endswith("AllReduceSGD does not reach it.")
    diverged = [replace(run, error=DIVERGENCE, stop="error") for run in result.entries[0].runs]
    collapsed = [with_losses(run, [2, 2.1]) for run in result.entries[0].runs]
    for runs in (diverged, collapsed):
        lost = compare_runs([*runs, *result.entries[1].runs], target="loss=1")
        assert "AllReduceSGD does not reach it" in lost.answer


def test_a_diverged_seed_is_in_no_mean_and_its_row_does_not_win(compared):
    first, second = compared([10] * 3, [10] * 3).entries
    runs = [with_losses(run, [9, k], seed=k) for k, run in enumerate(first.runs, 1)]
    runs[2] = replace(runs[2], error=DIVERGENCE, stop="error")
    rivals = [with_losses(run, [9, 5], seed=k) for k, run in enumerate(second.runs, 1)]
    result = compare_runs([*runs, *rivals], target="loss")
    table = result.table(["loss", "f1"])
    assert table.rows[0][1:] == ["1.500, 1 of 3 diverged", "0.7500"]
    assert "Means include only finished runs: 2 of 3 for AllReduceSGD." in table.note
    assert "Means include only finished runs: 2 of 3 for AllReduceSGD" in footnotes(result)
    assert result.entries[0].mean()["loss"] == 1.5
    assert compare_runs([*runs, *rivals]).answer.startswith("AsyncSGD ends")
