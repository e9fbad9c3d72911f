"""The search that comparisons and studies share."""

from math import inf, nan

import numpy as np
import pytest

from offbeat.grid.search import Range, Score, Search, at_edge, run_searches


def searched(space, **options):
    search = Search(space=space, **options)
    run_searches(
        [search],
        lambda asked: [Score.of([abs(v["lr"] - 0.8) + v.get("batch", 0)], 0) for _, v in asked],
    )
    return search


def test_grid_search_extends_past_its_edge_until_it_contains_the_best_value():
    assert searched({"lr": [0.1, 0.2]}).edges == ["lr"]
    for start in ([0.1, 0.2], [6.4, 3.2]):
        search = searched({"lr": start}, extend=9)
        assert (search.selected, search.edges, len(search.scores)) == ({"lr": 0.8}, [], 5)


def test_optuna_search_is_repeatable():
    space = {"lr": Range(0.01, 10, log=True), "batch": [1, 2]}
    search = searched(space, samples=25)
    assert search.scores == searched(space, samples=25).scores
    assert search.selected == {"lr": pytest.approx(0.8, abs=0.2), "batch": 1}


@pytest.mark.parametrize(
    ("low", "high", "first"),
    [(0.7, 0.95, 0.837), (-1.0, 1.0, 0.0976), (0.999, 0.9999, 0.999494), (0.5, 0.5, 0.5)],
)
def test_only_a_narrow_range_gives_more_than_three_digits(low, high, first):
    assert searched({"lr": Range(low, high)}, samples=1).selected == {"lr": first}


def test_scores_sort_by_failures_then_missed_targets_then_the_mean():
    outcomes = [([-1e300, 1], 0), ([5, 5], 0), ([1e300] * 2, 0), ([1, inf], 0), ([2, nan], 0)]
    scores = [Score.of(*outcome) for outcome in (*outcomes, ([0, 0], 1))]
    assert scores == sorted(set(scores)) == sorted(set(scores), key=float)


def test_zero_and_string_values_do_not_count_as_grid_edges():
    assert [at_edge(value, [0, 0.5, 0.9]) for value in (0, 0.5, 0.9)] == [False, False, True]
    assert [at_edge(value, Range(0, 1)) for value in (0.01, 0.5, 0.99)] == [False, False, True]
    assert not at_edge("a", ["a", "b"])


def test_coordinate_descent_stops_at_a_local_optimum_or_at_its_limit():
    space = {"lr": [0.05, 0.1, 0.2, 0.4, 0.8, 1.6], "batch": [0, 1, 2, 3, 4]}
    search = searched(space, coordinates=True)
    assert (search.selected, search.edges) == ({"lr": 0.8, "batch": 0}, [])
    assert len(search.scores) == len({repr(values) for values, _ in search.scores}) == 9
    limited = searched(space, coordinates=True, samples=4)
    assert (len(limited.scores), limited.edges) == (4, ["lr", "batch"])


@pytest.mark.parametrize("dtype", [np.float64, np.float32, np.int64])
def test_a_list_of_numpy_numbers_is_extended(dtype):
    search = Search(space={"rate": list(np.array([1, 10], dtype))}, extend=1)
    run_searches([search], lambda trials: [Score.of([-v["rate"]], 0) for _, v in trials])
    assert search.selected == {"rate": 100}
