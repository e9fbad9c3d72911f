"""A race, the default search, gives further seeds only to the leader and the next lower rate."""

import math
from collections import Counter

import pytest

import offbeat
from offbeat.cli import main
from offbeat.compare import HALF_DECADES, Trial, best_rate
from offbeat.compare.storage.directory import remembered_by
from offbeat.compare.tuning.race import as_race
from offbeat.compare.tuning.search import HalfDecadeSearch, RateSearch
from offbeat.methods import SGD
from offbeat.problems import LeastSquares
from offbeat.util import progress


def raced(results, field="loss", grid=None):
    """Return the winner and each rate's number of seeds, given its result on three seeds."""
    race = as_race(grid or RateSearch(label="", space={"rate": list(results)}), 3)
    for proposed in race.rounds():
        for values in proposed:
            for seed in race.next_seeds(values, range(3)):
                result = {"loss": 1.0, field: results[values["rate"]][seed]}
                race.trials.append(Trial(label="", rate=values["rate"], seed=seed, **result))
    assert best_rate(race.trials) in (race.selected["rate"], None)
    return best_rate(race.trials), Counter(trial.rate for trial in race.trials)


def compare(**options):
    settings = {"budget": offbeat.Budget(samples=32), "evaluate_every": 32, "seeds": [0]}
    settings["cluster"] = offbeat.Cluster(workers=1)
    problem = LeastSquares(dimension=2, batch_size=4)
    return offbeat.compare_methods([SGD()], problem, **settings | options)


def trials(comparison):
    return [(trial.rate, trial.seed) for trial in comparison.entries[0].trials]


def saved_runs(directory):
    return {file: file.stat().st_mtime_ns for file in directory.rglob("*.json")}


def test_the_leader_and_the_next_lower_stable_rate_get_the_other_seeds():
    assert raced({1: [4], 2: [3] * 3, 3: [1] * 3, 4: [1.01]}) == (3, {1: 1, 2: 3, 3: 3, 4: 1})
    assert raced({1: [4] * 3, 2: [math.inf], 3: [1] * 3}) == (3, {1: 3, 2: 1, 3: 3})


def test_a_leader_that_falls_back_or_fails_is_replaced():
    assert raced({1: [1, 9, 9], 2: [3] * 3, 3: [2] * 3, 4: [4]}) == (3, {1: 3, 2: 3, 3: 3, 4: 1})
    assert raced({1: [2, 2, 2], 2: [1, 1, math.nan]}) == (1, {1: 3, 2: 3})
    assert raced({1: [math.inf], 2: [1, math.inf, 1]}) == (None, {1: 1, 2: 3})


def test_a_timed_race_ranks_by_the_share_of_seeds_that_reach_the_target():
    field = "seconds_to_target"
    assert raced({1: [1, None, 1], 2: [5, 5, 5], 3: [9]}, field) == (2, {1: 3, 2: 3, 3: 1})
    assert raced({1: [7, None, None], 2: [None]}, field) == (1, {1: 3, 2: 1})


@pytest.mark.parametrize(("kind", "added"), [(RateSearch, 9), (HalfDecadeSearch, 10)])
def test_the_grid_grows_for_a_late_leader_up_to_its_limit(kind, added):
    grid = kind(label="", space={"rate": [0.3, 1.0, 3.0]}, extend=1)
    results = {0.3: [9] * 3, 1: [1, 9, 9], 3: [2] * 3, added: [0.5] * 3}
    assert raced(results, grid=grid) == (added, {0.3: 3, 1: 3, 3: 3, added: 3})


@pytest.mark.parametrize(("rates", "runs"), [([1e-4, 0.1], 7), ([1e30], 1)])
def test_the_progress_bar_ends_at_its_total(rates, runs):
    shown = []
    counter = progress.Counter(lambda fraction, _: shown.append(fraction), 0, "run", log=False)
    compare(tune="race", rates=rates, progress=counter)
    assert (counter.total, shown[-1]) == (runs, 1)


@pytest.mark.parametrize(
    ("options", "tune", "tune_for", "rates"),
    [
        ({}, "race", "final", (0.03, 0.1, 0.3)),
        ({"target": "loss=1000"}, "race", "time", (0.03, 0.1, 0.3)),
        ({"rates": [0.1]}, "grid", "final", (0.1,)),
        ({"early_stopping": True}, "grid", "final", HALF_DECADES),
    ],
)
def test_the_default_search_follows_the_arguments(options, tune, tune_for, rates, tmp_path):
    assert compare(directory=tmp_path, extend=0, tuning_seeds=[7], **options).rates == rates
    saved = remembered_by(tmp_path)
    assert (saved["tune"], saved["tune_for"]) == (tune, tune_for)


@pytest.mark.parametrize("search", [{"tune": "grid"}, {"tune": "race", "rates": [0.01, 0.1]}, {}])
def test_a_directory_keeps_its_search(search, tmp_path):
    first = compare(directory=tmp_path, tuning_seeds=[7, 8], **search)
    runs = saved_runs(tmp_path)
    assert trials(compare(directory=tmp_path, rates=search.get("rates"))) == trials(first)
    assert saved_runs(tmp_path) == runs


def test_a_saved_race_continues_as_a_grid_on_other_rates(tmp_path):
    rates = [1e-4, compare(directory=tmp_path, tuning_seeds=[7, 8]).entries[0].rate]
    expected = [(rate, seed) for rate in rates for seed in (7, 8)]
    assert trials(compare(directory=tmp_path, rates=rates)) == expected
    assert remembered_by(tmp_path)["tune"] == "grid"


@pytest.mark.parametrize(
    ("first", "later", "tune"),
    [
        ({"tune": "none"}, {}, "none"),
        ({"tune": "none"}, {"rates": [0.1]}, "grid"),
        ({"tune": "none"}, {"tuning_seeds": [7]}, "race"),
        ({"tune": "optuna", "trials": 2}, {"trials": 2}, "optuna"),
        ({"tune": "walk"}, {"over": {"optimizer.momentum": [0.5]}}, "race"),
    ],
)
def test_a_directory_keeps_its_search_unless_a_call_implies_another(
    first, later, tune, tmp_path, capsys
):
    compare(directory=tmp_path, **first)
    compare(directory=tmp_path, **later)
    assert remembered_by(tmp_path)["tune"] == tune
    assert (f"elsewhere, set tune to {tune}" in capsys.readouterr().err) == (tune == first["tune"])


def test_a_race_cannot_stop_trials_early():
    with pytest.raises(ValueError, match="when tune is race; set tune to grid"):
        compare(tune="race", early_stopping=True)


@pytest.mark.linux
@pytest.mark.parametrize("option", ["--tune race", "--tune walk", "--tuning_seeds 7"])
def test_a_script_has_no_race_or_tuning_seeds(option, capsys):
    assert main(f"compare DiLoCo --workers 2 --script train.py {option}".split()) == 2
    assert "does not apply to --script" in capsys.readouterr().err
