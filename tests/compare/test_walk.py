"""A walk, the default search for long runs, takes about four trials on one seed."""

import math
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.utils.data import TensorDataset

import offbeat
from offbeat import Budget
from offbeat.compare import Trial
from offbeat.compare.storage.directory import remembered_by
from offbeat.compare.tuning import walk
from offbeat.compare.tuning.walk import Walk
from offbeat.grid import tasks
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares, Supervised
from offbeat.report.runs.tuning import tuning_chart
from offbeat.results.reading.rankings import rankings
from offbeat.results.rows.settings import Candidate
from offbeat.simulator.building import build_experiment
from tests.support.comparisons import interrupt_after, models
from tests.support.comparisons import trained as trained
from tests.support.failures import DIVERGENCE, raised


def walked(result, extend=8):
    """Return the rates that a walk from 0.1 tries, and its final rates."""
    search = Walk(label="", space={"rate": [0.03, 0.1, 0.3]}, extend=extend)
    for proposed in search.rounds():
        for rate in (values["rate"] for values in proposed):
            fields = {"loss": 1.0, "_first_loss": 100.0} | result(rate)
            search.trials.append(Trial(label="", rate=rate, seed=0, **fields))
    return [trial.rate for trial in search.trials], search.final_rates()


def peak_at(best, diverges_from=math.inf):
    def result(rate):
        error = DIVERGENCE if rate >= diverges_from else None
        return {"accuracy": 0.9 - 0.01 * math.log10(rate / best) ** 2, "error": error}

    return result


@pytest.mark.parametrize(
    ("result", "tried", "final"),
    [
        (peak_at(0.1), [0.1, 0.03, 0.3], [0.1, 0.03]),
        (peak_at(0.13), [0.1, 0.03, 0.3], [0.13, 0.1, 0.03]),
        (peak_at(0.75), [0.1, 0.03, 0.3, 1, 3], [0.75, 0.3, 0.1, 0.03]),
        (peak_at(0.058), [0.1, 0.03, 0.3], [0.075, 0.03]),
        (peak_at(0.03), [0.1, 0.03, 0.01], [0.03, 0.01]),
        (peak_at(1, diverges_from=0.3), [0.1, 0.03, 0.3], [0.075, 0.03]),
        (peak_at(1, diverges_from=0.03), [0.1, 0.03, 0.01, 0.003], [0.0075, 0.003]),
        (lambda rate: {"error": raised("a bug")}, [0.1, 0.03], []),
    ],
)
def test_it_stops_between_two_worse_rates_and_selects_the_top(result, tried, final):
    assert walked(result) == (tried, final)


def test_losses_and_times_are_compared_by_their_ratios():
    values = {0.03: 4.0, 0.1: 1.0, 0.3: 16.0}
    assert walked(lambda rate: {"loss": values[rate]})[1][0] == 0.075
    assert walked(lambda rate: {"seconds_to_target": values[rate]})[1][0] == 0.075
    assert walked(lambda rate: {"seconds_to_target": {0.1: 1, 0.3: 2}.get(rate)})[1][0] == 0.1


def test_it_widens_while_no_rate_trains():
    def result(rate):
        accuracy = {0.1: 0.11, 3: 0.9}.get(rate, 0.1)
        return {"accuracy": accuracy, "loss": 1 if rate == 3 else 99}

    assert walked(result) == (
        [0.1, 0.03, 0.3, 0.01, 1, 0.003, 3, 10],
        [3, 1, 0.3, 0.1, 0.03, 0.01, 0.003],
    )


def test_extend_limits_the_steps_beyond_the_first_three_rates():
    assert walked(peak_at(100), extend=0) == ([0.1, 0.03, 0.3], [0.3, 0.1, 0.03])
    assert walked(peak_at(1e-9), extend=2) == ([0.1, 0.03, 0.01, 0.003], [0.003])


@pytest.mark.parametrize(
    ("samples", "budget", "expected"),
    [
        (40_000, Budget(epochs=6.25), True),
        (40_000, Budget(samples=249_999), False),
        (39_990, Budget(samples=250_000), False),
        (40_000, Budget(samples=250_000, seconds=1), False),
    ],
)
def test_it_needs_enough_samples_for_training_and_validation(samples, budget, expected):
    data = TensorDataset(torch.zeros(samples, 1), torch.zeros(samples, 1))
    model = partial(torch.nn.Linear, 1, 1)
    problem = Supervised(model_factory=model, train=data, test=data, batch_size=8)
    experiment = build_experiment("", method=AsyncSGD(), problem=problem, budget=budget)
    row = Candidate("", AsyncSGD(), {}, experiment)
    assert walk.suit_walk([row]) == expected
    assert not walk.suit_walk(
        [row, row._replace(experiment=replace(experiment, budget=Budget(epochs=1)))]
    )


def compare(methods=None, workers=1, **options):
    settings = {"budget": Budget(samples=128), "cluster": offbeat.Cluster(workers=workers)}
    problem = LeastSquares(dimension=2, batch_size=4)
    return offbeat.compare_methods(methods or [SGD()], problem, **settings | options)


@pytest.fixture
def all_are_long(monkeypatch):
    monkeypatch.setattr(walk, "MIN_SAMPLES", 1)
    monkeypatch.setattr(walk, "MIN_VALIDATION", 1)


@pytest.mark.parametrize(
    ("options", "tune"),
    [
        ({}, "walk"),
        ({"target": "loss"}, "walk"),
        ({"target": "loss=1000"}, "race"),
        ({"tuning_seeds": [7]}, "race"),
        ({"over": {"optimizer.momentum": [0.5]}}, "race"),
        ({"rates": [0.1]}, "grid"),
    ],
)
def test_the_default_follows_the_arguments_and_is_named(options, tune, all_are_long):
    result = compare(directory="out", seeds=[0], extend=0, **options)
    assert f"Tuning: {tune}." in result.table().note
    assert f"Tuning: {tune}." in offbeat.compare_runs("out").table().note


def test_a_directory_keeps_its_search(trained, request):
    compare(directory="race", seeds=[0], extend=0)
    first = compare(directory="walk", seeds=[0], tune="walk")
    trained.clear()
    assert models(compare(directory="walk")) == models(first)
    request.getfixturevalue("all_are_long")
    compare(directory="race")
    assert not trained
    assert [remembered_by(name)["tune"] for name in ("race", "walk")] == ["race", "walk"]
    compare(directory="walk", rates=[1e-4, first.entries[0].rate], extend=0)
    assert remembered_by("walk")["tune"] == "grid"


@pytest.mark.parametrize(
    "options",
    [{"rates": [0.1, 1]}, {"early_stopping": True}, {"over": {"optimizer.momentum": [0]}}],
)
def test_it_refuses_the_arguments_of_other_searches(options):
    with pytest.raises(ValueError, match="when tune is walk"):
        compare(tune="walk", **options)


@pytest.mark.slow
def test_the_trials_do_not_depend_on_jobs_replicas_or_the_order_of_rows():
    def trials(methods, **options):
        result = compare(methods, workers=2, tune="walk", seeds=[0], **options)
        return {e.label: (e.rate, [(t.rate, t.loss) for t in e.trials]) for e in result.entries}

    methods = [AllReduceSGD(), AsyncSGD()]
    assert trials(methods) == trials(methods[::-1], jobs=2, replicas=False)


def test_every_reader_takes_a_rate_that_had_no_trial():
    result = compare([AllReduceSGD(), AsyncSGD()], workers=2, tune="walk", directory="out")
    entry = next(e for e in result.entries if e.rate not in [t.rate for t in e.trials])
    assert {trial.seed for trial in entry.trials} == {1002}
    assert result.tuned_experiment(entry.label).optimizer.keywords["lr"] == entry.rate
    assert "at these learning rates" not in result.answer
    assert offbeat.compare_runs("out").answer == result.answer
    assert models(compare([AllReduceSGD(), AsyncSGD()], workers=2, tuned="out")) == models(result)
    for source in (result, "out"):
        (panel,) = tuning_chart(rankings(source)[0]).panels
        (line,) = (series for series in panel.series if series.name == entry.label)
        (selected,) = line.events
        near = sorted(line.marks, key=lambda mark: abs(math.log(mark.x / entry.rate)))[:2]
        assert selected.x == entry.rate
        assert min(mark.mean for mark in near) < selected.mean < max(mark.mean for mark in near)


@pytest.fixture
def diverge(monkeypatch, trained):
    """A function that makes a final seed diverge above a learning rate."""
    simulate, limits = tasks.simulate_group, {}

    def diverging(experiments, **options):
        runs = simulate(experiments, **options)
        for experiment, run in zip(experiments, runs, strict=True):
            if experiment.optimizer.keywords["lr"] > limits.get(experiment.seed, math.inf):
                run.error = DIVERGENCE
        return runs

    monkeypatch.setattr(tasks, "simulate_group", diverging)
    return limits.__setitem__


FROM_BELOW = {"tune": "walk", "optimizer": partial(torch.optim.SGD, lr=0.003), "seeds": [0, 1]}


@pytest.mark.parametrize("interrupted_at", [None, 1, 2, 3])
def test_a_diverged_final_run_lowers_the_rate_of_all_seeds(interrupted_at, diverge, trained):
    (first,) = compare(**FROM_BELOW).entries
    second, third, *_ = sorted((t.rate for t in first.trials if t.rate < first.rate), reverse=True)
    diverge(1, third)
    trained.clear()
    if interrupted_at:
        progress = interrupt_after(len(first.trials) + interrupted_at)
        assert compare(directory="out", progress=progress, **FROM_BELOW).interrupted
    result = compare(directory="out", **FROM_BELOW)
    assert models(compare(directory="out", **FROM_BELOW)) == models(result)
    assert len(trained) == len(first.trials) + 6
    for each in (result, offbeat.compare_runs("out")):
        (entry,) = each.entries
        assert (entry.rate, entry.abandoned_rates, entry.error) == (
            third,
            (first.rate, second),
            None,
        )
        assert f"diverged at learning rate {first.rate:g}, {second:g}," in each.table().note
        assert "unfinished" not in str(each)
    kept = [offbeat.load_run(path.parent) for path in Path("out").glob("displaced/*/run.json")]
    assert sorted(run.description.learning_rate for run in kept) == [second] * 2 + [first.rate] * 2


def test_an_added_seed_can_lower_the_rate_until_none_is_left(diverge):
    diverge(1, 0)
    (first,) = compare(directory="out", **FROM_BELOW | {"seeds": [0]}).entries
    (entry,) = compare(directory="out", **FROM_BELOW).entries
    assert (entry.abandoned_rates[0], entry.rate) == (first.rate, 0.001)
    assert [bool(run.error) for run in entry.runs] == [False, True]


def test_other_searches_and_tuned_keep_their_rate(diverge):
    earlier = compare(**FROM_BELOW)
    diverge(1, 0)
    for options in ({"tuned": earlier}, {"tune": "race", "extend": 0}):
        (entry,) = compare(seeds=[0, 1], **options).entries
        assert entry.error
        assert not entry.abandoned_rates
