"""Verdicts and measures on synthetic records."""

from math import inf, isnan, nan
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from offbeat.results.ranking.effects import estimate
from offbeat.studies import Study, StudyError, Verdict
from offbeat.studies.cells import Cell
from offbeat.studies.claims import decide, judge
from offbeat.studies.measures import Measurements, Observation
from offbeat.studies.runners.base import Record
from offbeat.studies.schema import Claim
from tests.support.failures import DIVERGENCE

NO, UNSURE, NO_EFFECT, HELD = Verdict
DIVERGED = Record(history=[{"loss": 0.0, "seconds": 0.0}], error=DIVERGENCE)
FAILED = Record(error="worker 0 was killed")


def measured(*columns, measures=None):
    """Build measurements from one list of losses or records for each delay 0, 1, ..."""
    parts = {"main": {"over": {"delay": list(range(len(columns)))}, "measures": measures or {}}}
    data = Measurements(Study(question="?", parts=parts, path=Path("s.yaml"), scale="laptop"))
    for delay, column in enumerate(columns):
        for seed, loss in enumerate(column):
            record = loss if isinstance(loss, Record) else Record(history=[{"loss": loss}])
            point = {"delay": delay}
            cell = Cell(
                part="main", point=point, seed=seed, runner="", settings={}, variables=point
            )
            data.add(Observation(cell, record, Path()))
    return data


def finding(columns, relation="lower", **keys):
    pair = {} if "along" in keys else {"of": {"delay": 0}, "than": {"delay": 1}}
    claim = {"claim": "Delay hurts", "measure": "loss", "is": relation, **pair, **keys}
    return decide(measured(*columns), Claim.model_validate(claim))


def test_a_claim_holds_and_then_does_not_hold_when_its_two_samples_are_swapped():
    low, high = [1.0, 1.1, 0.9], [2.1, 2.0, 1.9]
    assert finding([low, high]).sentence == (
        "Held: “Delay hurts”; loss was 1 (delay 0) against 2 (delay 1); "
        "difference -1 (90% interval -1.17 to -0.831)."
    )
    assert finding([high, low]).sentence == (
        "Did not hold: “Delay hurts”; loss was 2 (delay 0) against 1 (delay 1); "
        "difference 1 (90% interval 0.831 to 1.17)."
    )


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        ([1, 5, 9], [1.1, 5.1, 9.1], HELD),
        ([1, 1, 1], [0.5, 2, 3], UNSURE),
        ([1, 2, 3], [1, 2, 3], NO),
        ([1, 1], [9, 9], UNSURE),
        ([1, 1, 1], [DIVERGED] * 3, HELD),
        ([1, 1, 1], [2, 2, DIVERGED], UNSURE),
        ([1] * 5, [2, 2, 2, DIVERGED, DIVERGED], HELD),
        ([1, 1, 1.1, 1.2, inf], [89, 90, 88, 89, 91], HELD),
        ([1, 1, 1.1, 1.2, nan], [89, 90, 88, 89, 91], HELD),
        ([1, 1, 1.1, inf, inf], [89, 90, 88, 89, 91], UNSURE),
        ([1] * 2 + [DIVERGED] * 18, [9] * 20, NO),
        ([1, 1, 1, inf, inf, inf], [inf] * 6, HELD),
        ([DIVERGED] * 3, [1, 1, 1], NO),
        ([1, 1, DIVERGED], [9, 9, 9], UNSURE),
        ([DIVERGED] * 3, [DIVERGED] * 3, UNSURE),
        ([1, 1, 1], [9, 9, FAILED], UNSURE),
        ([inf] * 3, [inf] * 3, UNSURE),
    ],
)
def test_a_lower_than_b_and_b_higher_than_a_both_get_the_expected_verdict(first, second, verdict):
    assert finding([first, second]).verdict is verdict
    assert finding([second, first], "higher").verdict is verdict


@pytest.mark.parametrize(
    ("relation", "keys", "verdict"),
    [
        ("lower", {"factor": 0.6}, HELD),
        ("lower", {"factor": 0.4}, NO),
        ("lower", {"margin": 1.5}, NO),
        ("higher", {"margin": -1.5}, HELD),
        ("close", {"margin": 1.5}, HELD),
        ("close", {"margin": 1.01}, UNSURE),
        ("close", {"margin": 0.5}, NO),
        ("lower", {"than": 2.5}, HELD),
        ("lower", {"negligible": 2}, HELD),
        ("higher", {"negligible": 2}, NO_EFFECT),
        ("higher", {"negligible": 1.1}, NO),
        ("lower", {"of": {}, "than": 2.5}, NO),
        ("increasing", {"along": "delay", "margin": 1.9}, HELD),
        ("increasing", {"along": "delay", "margin": 2.1}, NO),
        ("decreasing", {"along": "delay"}, NO),
    ],
)
def test_each_relation_margin_and_factor_gives_the_expected_verdict(relation, keys, verdict):
    assert finding([[1, 1, 1], [1.9, 2, 2.1], [3, 3, 3]], relation, **keys).verdict is verdict


def test_the_verdict_sentence_counts_runs_that_diverged_or_missed_the_target():
    sentence = finding([[1, 1, inf], [2, DIVERGED, DIVERGED]]).sentence
    assert "1 [1 of 3 not reached]" in sentence
    assert "2 [2 of 3 diverged]" in sentence
    unstable, stable = [1, 1] + [DIVERGED] * 4, [2] * 6
    assert "median difference (90% interval -1 or more)" in finding([unstable, stable]).sentence
    assert "median difference (90% interval 1 or less)" in finding([stable, unstable]).sentence


def test_the_verdict_sentence_explains_why_a_claim_is_inconclusive():
    assert "values are missing on every seed" in finding([[nan] * 3] * 2).sentence
    assert "no seed reached the target" in finding([[inf] * 3] * 2).sentence
    assert "needs 3 seeds" in finding([[1], [2]]).sentence
    assert finding([[1, 1, 1], [2, 2, inf]]).sentence.endswith(
        "for an interval. Runs missed the target: train longer or choose an easier target."
    )
    same = [[1, 2, 3], [1.1, 1.9, 3]]
    assert finding(same).sentence.endswith("even 1,000 seeds would not decide.")
    assert finding(same, negligible=0.2).sentence.startswith("No effect larger than 0.2: ")


def test_caveats_of_referenced_runs_qualify_the_verdict():
    data = measured([1, 1, 1], [2, 2, 2], measures={"a": "loss / ref('loss', delay=1)", "b": "a"})
    data.runs("main", {"delay": 1})[0].caveats = ["lr at the edge"]
    keys = {"claim": "Low", "of": {"delay": 0}, "is": "lower", "than": 1.5}
    direct, relative = (decide(data, Claim(**keys, measure=name)) for name in ("loss", "b"))
    assert (direct.label, relative.label) == ("held", "held (provisional)")
    assert relative.sentence.endswith("Caveats: lr at the edge.")


def test_confidence_intervals_of_the_mean_trimmed_mean_and_median_match_scipy():
    def interval(values):
        return estimate(values).lower, estimate(values).upper

    values = np.array([0.3, 1.2, 0.7, 2.0, -0.4, 0.9, 1.5, 0.1, 0.6, 5.0])
    assert interval(values) == pytest.approx(stats.ttest_1samp(values, 0).confidence_interval(0.9))
    yuen = stats.ttest_ind(values, 1e-9 * values, equal_var=False, trim=0.1)
    values[-1] = inf
    assert interval(values) == pytest.approx(yuen.confidence_interval(0.9))
    values[-3:] = inf
    assert interval(values) == tuple(stats.quantile_test(values).confidence_interval(0.9))


def held_rate(seeds, effect, missed=0.0, trials=400):
    """The fraction of synthetic experiments in which the first arm is found to be lower."""
    claim = Claim.model_validate({"claim": "", "measure": "loss", "is": "lower", "than": 0})
    rng = np.random.default_rng(seeds)
    first, second = rng.normal(size=(2, trials, seeds)) / 2**0.5
    for arm in (first, second):
        arm[rng.random(arm.shape) < missed] = inf
    both = np.isinf(first) & np.isinf(second)
    differences = np.where(both, 0, first) - second - effect
    verdicts = [judge(claim, estimate(d[~tie])) for d, tie in zip(differences, both, strict=True)]
    return verdicts.count(HELD) / trials


@pytest.mark.parametrize("missed", [0, 0.1, 0.4])
def test_false_positive_rate_is_at_most_about_five_percent(missed):
    assert np.mean([held_rate(seeds, 0, missed, 300) for seeds in (3, 5, 10)]) < 0.062


def test_a_true_claim_holds_more_often_with_more_seeds_despite_missed_targets():
    rates = [held_rate(seeds, 100, missed=0.1, trials=150) for seeds in (3, 5, 15, 30)]
    assert rates == sorted(rates)
    assert (rates[1] > 0.85, rates[-1]) == (True, 1)


def test_the_suggested_number_of_seeds_has_the_promised_power():
    needed = estimate(np.array([-1.5, -0.5, 0.5])).seeds_to_separate(0)
    assert held_rate(needed, 0.5, trials=300) == pytest.approx(0.8, abs=0.06)


@pytest.mark.parametrize(
    ("expression", "finished", "diverged"),
    [
        ("time_to('accuracy', 0.5)", 1, inf),
        ("time_to('loss', 0.1)", inf, inf),
        ("time_to('accuracy', 0.85)", inf, inf),
        ("time_to('accuracy', 0.9, hold=1)", 2, inf),
        ("fit_score", 1 / 3, -inf),
        ("at('accuracy', 'loss', 2.5)", 0.3, nan),
        ("at('accuracy', 'loss', 0.1)", nan, nan),
        ("at('loss', 'seconds', 3)", 1.5, inf),
        ("best('accuracy')", 0.9, -inf),
        ("tail('loss', 2)", 1.5, inf),
        ("seconds", 4, nan),
        ("0.1 if diverged else accuracy", 0.8, 0.1),
        ("loss / ref('loss', delay='max')", 0.25, inf),
        ("min(across('loss', 'delay'))", 2, 5),
        ("largest('delay', 'loss < 6')", 0, 1),
        ("corr(across('loss', 'delay'), [1, 0])", -1, nan),
    ],
)
def test_measure_expressions_evaluate_finished_and_diverged_runs_and_are_nan_if_failed(
    expression, finished, diverged
):
    rows = [(0, 3, 0.1), (2, 1, 0.9), (4, 2, 0.8)]
    run = Record(history=[{"seconds": s, "loss": x, "accuracy": a} for s, x, a in rows])
    data = measured([run, DIVERGED, FAILED], [8, 5, 7])
    *values, failed = data.values("main", {"delay": 0}, expression)
    assert values == pytest.approx([finished, diverged], nan_ok=True)
    assert isnan(failed)


def test_circular_measures_are_rejected():
    data = measured([1], measures={"a": "b", "b": "a"})
    with pytest.raises(StudyError, match="in terms of itself"):
        data.values("main", {"delay": 0}, "a")
