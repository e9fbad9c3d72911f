"""A race gives further seeds only to the points that may win."""

import math
from collections import Counter

import pytest

import offbeat
from offbeat.cli import main
from offbeat.compare import Trial, best_rate
from offbeat.compare.tuning.race import as_race
from offbeat.compare.tuning.search import HalfDecadeSearch, RateSearch
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.util import progress


def raced(results, field="loss", metric="accuracy", grid=None):
    """Return the winner and each rate's number of seeds, given its result on three seeds."""
    race = as_race(grid or RateSearch(label="", space={"rate": list(results)}), 3, metric)
    for proposed in race.rounds():
        for values in proposed:
            (seed,) = race.next_seeds(values, range(3))
            result = {"loss": 1.0, field: results[values["rate"]][seed]}
            race.trials.append(Trial(label="", rate=values["rate"], seed=seed, **result))
    assert best_rate(race.trials) in (race.selected["rate"], None)
    return best_rate(race.trials), Counter(trial.rate for trial in race.trials)


@pytest.mark.parametrize(
    ("field", "metric", "values"),
    [
        ("accuracy", "accuracy", [0.9, 0.88, 0.87]),
        ("value", "worker_accuracy", [0.9, 0.88, 0.87]),
        ("value", "bleu", [10, 8, 7.9]),
        ("loss", "accuracy", [1, 1.2, 1.21]),
        ("loss", "accuracy", [-1, -0.8, -0.79]),
    ],
)
def test_the_margin_is_a_fifth_of_the_error_rate_or_the_magnitude(field, metric, values):
    results = {rate: [value] * 3 for rate, value in enumerate(values, 1)}
    assert raced(results, field, metric) == (1, {1: 3, 2: 3, 3: 1})


def test_a_point_rejoins_if_the_leader_falls_back_but_not_after_a_failure():
    assert raced({1: [2, 2, 2], 2: [1, 9, 0], 3: [math.inf, 0, 0]}) == (1, {1: 3, 2: 2, 3: 1})
    assert raced({1: [2, 2, 2], 2: [1, 1, math.nan]}) == (1, {1: 3, 2: 3})
    assert raced({1: [math.inf], 2: [1, math.inf]}) == (None, {1: 1, 2: 2})


@pytest.mark.parametrize(("kind", "added"), [(RateSearch, 9), (HalfDecadeSearch, 10)])
def test_the_grid_grows_after_any_round_up_to_its_limit(kind, added):
    grid = kind(label="", space={"rate": [0.3, 1.0, 3.0]}, extend=1)
    results = {0.3: [9], 1: [1, 9], 3: [2, 2, 2], added: [0.5] * 3}
    assert raced(results, grid=grid) == (added, {0.3: 1, 1: 2, 3: 2, added: 3})


@pytest.mark.parametrize(("rates", "runs"), [([1e-4, 0.1], 5), ([1e-5, 1e-4], 7), ([1e30], 1)])
def test_the_progress_bar_ends_at_its_total(rates, runs):
    shown = []
    counter = progress.Counter(lambda fraction, _: shown.append(fraction), 0, "run", log=False)
    options = {"budget": offbeat.Budget(samples=64), "evaluate_every": 64, "progress": counter}
    problem = LeastSquares(dimension=2, batch_size=4)
    offbeat.compare_methods([AsyncSGD()], problem, tune="race", rates=rates, seeds=[0], **options)
    assert (counter.total, shown[-1]) == (runs, 1)


@pytest.mark.parametrize("other", [{"tune_for": "time"}, {"early_stopping": True}])
def test_a_race_needs_the_final_values_of_whole_runs(other):
    with pytest.raises(ValueError, match="when tune is race"):
        offbeat.compare_methods([AsyncSGD()], tune="race", **other)


@pytest.mark.linux
@pytest.mark.parametrize("option", ["--tune race", "--tuning_seeds 7"])
def test_a_script_has_no_race_or_tuning_seeds(option, capsys):
    assert main(f"compare DiLoCo --workers 2 --script train.py {option}".split()) == 2
    assert "does not apply to --script" in capsys.readouterr().err
