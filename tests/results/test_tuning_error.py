"""An interval includes what one step of the grid changes, or says that it does not."""

import math
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

import offbeat
from offbeat import Budget, Cluster
from offbeat.compare import Entry, Trial
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.results.ranking.effects import estimate
from offbeat.results.ranking.tuning_error import tuning_advice, tuning_error
from offbeat.results.reading.rankings import rankings
from offbeat.results.rows.build_provenance import with_record
from offbeat.results.rows.provenance import Request

LIMITED = "at these learning rates"
FINAL = Request(metric="accuracy")
TIMED = Request(metric="accuracy", timed_for="90% validation accuracy")


def row(points, field="accuracy", request=FINAL, rate=0.1, **changes):
    """Return a row that selected `rate`, given each learning rate's result on its seeds."""
    trials = [
        Trial(label="", rate=lr, seed=seed, **{"loss": lr, "accuracy": 0.5, field: value})
        for lr, values in points.items()
        for seed, value in enumerate(values)
    ]
    fields = {"label": "", "family": "", "at_edge": False, "runs": [], "target": 0.9} | changes
    return with_record(Entry(rate=rate, trials=trials, **fields), 0, request)


OURS = {0.03: [0.1, 0.1], 0.06: [0.1, 0.1], 0.075: [0.86, 0.9], 0.1: [0.9, 0.92], 0.13: [0.5, 0.5]}
THEIRS = row({0.1: [0.76], 0.2: [0.8, 0.99]}, rate=0.2)


def test_each_row_adds_its_mean_step_on_the_shared_seeds_in_quadrature():
    assert tuning_error(row(OURS), THEIRS, "accuracy") == pytest.approx(0.05)


def test_the_step_is_between_trials_with_the_selected_other_settings():
    def with_momentum(entry, value):
        return [replace(t, settings=(("optimizer.momentum", value),)) for t in entry.trials]

    trials = with_momentum(row(OURS), 0.9) + with_momentum(row({0.09: [0, 0], 0.1: [0, 0]}), 0)
    ours = replace(row(OURS), trials=trials, varying={"optimizer.momentum": "0.9"})
    assert tuning_error(ours, THEIRS, "accuracy") == pytest.approx(0.05)


@pytest.mark.parametrize(
    ("ours", "metric"),
    [
        (row(OURS), "loss"),
        (row(OURS), "seconds_to_target"),
        (row(OURS, at_edge=True), "accuracy"),
        (row({0.049: [0.8, 0.8], 0.1: [0.9, 0.9], 0.11: [0.8, 0.8]}), "accuracy"),
        (row({0.075: [1, math.inf], 0.1: [1, 1]}, "loss"), "accuracy"),
        (row({}), "accuracy"),
    ],
)
def test_the_error_is_unknown_unless_both_rows_measure_it(ours, metric):
    assert tuning_error(ours, THEIRS, metric) is tuning_error(THEIRS, ours, metric) is None


def test_a_time_uses_logarithms_and_requires_the_same_target():
    ours = row({0.075: [2, 8], 0.1: [1, 1]}, "seconds_to_target", TIMED)
    theirs = row({0.15: [3, 3], 0.2: [3, 3]}, "seconds_to_target", TIMED, rate=0.2)
    assert tuning_error(ours, theirs, "seconds_to_target") == pytest.approx(math.log(4))
    assert tuning_error(ours, theirs, "accuracy") is None
    assert tuning_error(replace(ours, target=0.8), theirs, "seconds_to_target") is None
    missed = row({0.075: [2, None], 0.1: [1, 1]}, "seconds_to_target", TIMED)
    assert tuning_error(missed, theirs, "seconds_to_target") is None


def test_a_walk_adds_a_quarter_of_the_step_below_its_leader():
    walk = Request(metric="accuracy", tune="walk")
    ours = row({0.03: [0.78], 0.1: [0.9], 0.3: [0.89]}, request=walk, rate=0.18)
    assert tuning_error(ours, THEIRS, "accuracy") == pytest.approx(0.05)
    assert tuning_error(ours, ours, "accuracy") == 0
    assert tuning_error(replace(ours, rate=0.03), THEIRS, "accuracy") is None


def test_the_luck_of_rows_that_train_alike_cancels():
    assert tuning_error(row(OURS), row(OURS), "accuracy") == 0
    other = replace(row(OURS), trials=[replace(t, loss=2 * t.loss) for t in row(OURS).trials])
    assert tuning_error(row(OURS), other, "accuracy") == pytest.approx(0.03 * math.sqrt(2))


def compare(**options):
    settings = {"cluster": Cluster(workers=2), "budget": Budget(samples=64), "evaluate_every": 64}
    problem, methods = LeastSquares(dimension=4, batch_size=4), [AllReduceSGD(), AsyncSGD()]
    return offbeat.compare_methods(methods, problem, seeds=range(3), **settings | options)


@pytest.fixture(scope="module")
def refined(tmp_path_factory):
    directory = tmp_path_factory.mktemp("refined")
    return compare(directory=directory, tuning_seeds=[7]), directory


def test_every_reader_widens_the_interval_alike(refined):
    result, directory = refined
    base, other = ([run.metrics[-1].loss for run in entry.runs] for entry in result.entries)
    seeds_only = stats.ttest_rel(other, base).confidence_interval(0.9)
    error = tuning_error(*result.entries, "loss")
    assert error > 0
    for source in (result, directory):
        line = offbeat.effect(source, "method").to_dataframe().iloc[-1]
        width = math.hypot(seeds_only.high - seeds_only.low, 2 * error)
        assert line.upper - line.lower == pytest.approx(width)
        assert LIMITED not in offbeat.effect(source, "method")._table("loss").note
        assert rankings(source)[0].answer == offbeat.compare_runs(source).answer == result.answer
    assert LIMITED not in result.answer


def test_an_interval_without_the_tuning_says_so_once(refined):
    result, _ = refined
    mixed = offbeat.effect(result, "method", on=["loss", "parameter_norm"])._table("loss").note
    assert f"Some intervals cover only the seeds, {LIMITED}." in mixed
    coarse = compare(rates=[0.01, 0.1, 1], tuning_seeds=[7])
    assert coarse.answer.count(LIMITED) == 1
    assert offbeat.effect(coarse, "method")._table("loss").note.count(LIMITED) == 1
    assert result.entries[0].rate != result.entries[1].rate
    assert LIMITED in offbeat.compare_runs(result.runs).answer
    assert LIMITED not in compare(tune="none").answer
    analysis = offbeat.analyze(result, metrics={"mean": lambda outputs, _: outputs.mean()})
    assert LIMITED in offbeat.effect(analysis, "method", on="mean")._table("mean").note


def test_a_sweep_over_learning_rates_says_nothing_of_tuning(refined):
    rows = offbeat.run_sweep(
        refined[0].tuned_experiment("AsyncSGD"),
        over={"optimizer.lr": [0.01, 0.1], "seed": [0, 1, 2]},
    )
    caption = offbeat.effect(rows, "optimizer.lr")._table("loss").note
    for text in (caption, offbeat.compare_runs(rows).answer, rankings(rows)[0].answer):
        assert "interval" in text or "paired" in text
        assert LIMITED not in text


def test_the_advised_rates_refine_each_row_and_keep_its_neighbors():
    undecided = estimate(np.array([0.01, 0.02, 0.03]), tuning_error=0.05)
    rates = [0.075, 0.087, 0.1, 0.11, 0.13, 0.14, 0.2]
    assert tuning_advice([undecided], [row(OURS), THEIRS]) == [
        f"Finer rates would help more than seeds: try rates={rates}"
    ]


@pytest.mark.parametrize(
    ("request_changes", "remedy"),
    [
        ({}, "Finer rates would help more than seeds: try rates=["),
        ({"tune": "optuna"}, "More trials would"),
        ({"tune": "walk"}, "Setting tune to race would"),
    ],
)
def test_an_interval_that_tuning_leaves_undecided_names_the_remedy(
    refined, request_changes, remedy
):
    def with_step(entry, step):
        best = next(trial for trial in entry.trials if trial.rate == entry.rate)
        lower = replace(best, rate=0.75 * best.rate, loss=best.loss + step)
        request = replace(entry._record.request, **request_changes)
        return replace(entry, trials=[best, lower], _record=replace(entry._record, request=request))

    result, _ = refined
    for step in (0, 100):
        changed = replace(result, entries=[with_step(entry, step) for entry in result.entries])
        assert (remedy in changed.answer) == bool(step)
        assert (remedy in offbeat.effect(changed, "method")._table("loss").note) == bool(step)
