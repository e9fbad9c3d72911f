"""Refining a study's grid, and verdicts that one of its steps could undo."""

from math import hypot, inf, log, nan
from pathlib import Path

import pytest

from offbeat.grid.search import run_searches
from offbeat.studies import (
    Study,
    StudyError,
    check_study,
    load_results,
    load_study,
    ranking,
    run_entry,
    run_study,
)
from offbeat.studies.cells import Cell, Planner
from offbeat.studies.claims import decide
from offbeat.studies.measures import Measurements, Observation
from offbeat.studies.runners.base import Record
from offbeat.studies.schema import Claim
from offbeat.studies.tuning import plan_searches

LR = "optimizer.lr"


def study_of(parts, **keys):
    return Study(question="?", parts=parts, path=Path("s.yaml"), scale="laptop", **keys)


def searched(study, loss):
    """Run the searches of a study, with `loss(point, values)` in place of training."""
    searches = [s for name in study.parts for s in plan_searches(Planner(study), name)]

    def score(trials):
        losses = [loss(search.point, values) for search, values in trials]
        return [s.record(v, [x], x == inf) for (s, v), x in zip(trials, losses, strict=True)]

    run_searches(searches, score)
    return [search for search in searches if search.trials]


def tried(tune, loss, **keys):
    [search] = searched(study_of({"main": {"tune": tune}}, **keys), lambda _, values: loss(values))
    return [list(values.values()) for values, _ in search.trials]


def test_refinement_follows_the_extension_and_keeps_the_other_selected_values():
    def loss(values):
        return log(values[LR] / 0.3) ** 2 + (values["method"] == "SGD")

    over = {"method": ["SGD", "AsyncSGD"], LR: [0.05, 0.1, 0.2]}
    coarse = tried({"over": over, "extend": 3}, loss)
    fine = tried({"over": over, "extend": 3, "refine": 2}, loss)
    assert sorted({rate for _, rate in coarse}) == [0.05, 0.1, 0.2, 0.4, 0.8]
    assert fine == coarse + [["AsyncSGD", rate] for rate in (0.28, 0.57, 0.24, 0.33)]


@pytest.mark.parametrize(
    ("name", "values", "added"),
    [
        ("method.local_steps", [1, 4, 16], [2, 8]),
        ("method.local_steps", [3, 4, 5], []),
        (LR, [2, 4, 8], [2.8, 5.7]),
        ("optimizer.weight_decay", [0, 4, 9.0], [6.0]),
    ],
)
def test_midpoints_are_valid_values_of_the_only_list(name, values, added):
    trials = tried({"over": {name: values}, "refine": 1}, lambda v: abs(v[name] - 4))
    assert repr(trials[3:]) == repr([[value] for value in added])


def test_the_list_of_the_part_is_refined_if_an_arm_adds_another():
    part = {
        "arms": {"A": {"tune": {"b": [1, 9]}}},
        "tune": {"over": {"a": [1, 4, 16]}, "refine": 1},
    }
    [search] = searched(study_of({"main": part}), lambda _, v: abs(v["a"] - 4) + v["b"])
    assert [values for values, _ in search.trials[6:]] == [{"a": 2, "b": 1}, {"a": 8, "b": 1}]


def test_nothing_is_refined_if_all_trials_diverge_or_the_user_fixes_the_learning_rate():
    assert len(tried({"over": {LR: [0.1, 0.4]}, "refine": 1}, lambda _: inf)) == 2
    tune = {"over": {LR: [0.1, 0.4], "a": [1, 4], "b": [1, 4]}, "refine": 1}
    assert len(tried(tune, lambda _: 1, overrides={LR: 0.1})) == 4


def written(folder, tune, arms="{}", claims="[]"):
    (folder / "s.yaml").write_text(f"""
question: Q
settings: {{method: SGD, workers: 1, budget.samples: 320, evaluate_every: 320, problem.hidden: 8}}
parts:
  main: {{arms: {arms}, tune: {tune}}}
claims: {claims}
""")
    return folder / "s.yaml"


@pytest.mark.parametrize(
    ("tune", "message"),
    [
        ("over: {optimizer.lr: [0.1, 1.0]}, trials: 2", "remove either refine or trials"),
        ("over: {optimizer.lr: [0.1, 1.0]}, coordinates: true", "refine or coordinates"),
        ("over: {optimizer: [SGD, Adam]}", "single list of numbers, but the search is over optim"),
        ("over: {workers: [1], delay: [1, 4]}", "the search is over workers, delay; tune optim"),
    ],
)
def test_a_search_that_cannot_be_refined_is_an_error(tune, message, tmp_path):
    with pytest.raises(StudyError, match=message):
        check_study(load_study(written(tmp_path, f"{{{tune}, refine: 1}}")))


def finding(trials=(1.6, 1.0, 2.0), *, at=(), reuse=False, second=2.0, **claim):
    """Compare losses of about 1 and `second`. `trials` are those at the rates 0.1, 0.2 and 0.4."""
    tune = {"over": {LR: [0.1, 0.2, 0.4]}, "at": dict(at)}
    parts = {"main": {"over": {"delay": [0, 1]}, "tune": tune}}
    if reuse:
        parts["later"] = {"over": {"delay": [0, 1]}, "settings": {"reuse": {"part": "main"}}}
    study = study_of(parts, measures={"same": "loss", "twice": "2 * loss"})
    data = Measurements(study)
    for part in parts:
        for delay, losses in enumerate([[1, 1, 1], [second - 0.01, second, second + 0.01]]):
            for seed, loss in enumerate(losses):
                point, record = {"delay": delay}, Record(history=[{"loss": loss}])
                cell = Cell(part=part, point=point, seed=seed, runner="", settings={}, variables={})
                data.add(Observation(cell, record, Path()))
    by_rate = dict(zip([0.1, 0.2, 0.4], trials, strict=True))
    searches = searched(study, lambda _, values: by_rate[values[LR]])
    pair = {} if "along" in claim else {"of": {"delay": 0}, "than": {"delay": 1}}
    claim = Claim.model_validate({"claim": "C", "measure": "loss", "is": "lower"} | pair | claim)
    found, without_searches = decide(data, claim, searches), decide(data, claim)
    assert found.verdict is without_searches.verdict
    assert found.weakest.interval == without_searches.weakest.interval
    return found


@pytest.mark.parametrize(
    ("keys", "label", "error"),
    [
        ({}, "held", hypot(0.6, 0.6)),
        ({"second": 1.8}, "held (provisional)", hypot(0.6, 0.6)),
        ({"second": 1.8, "measure": "same"}, "held (provisional)", hypot(0.6, 0.6)),
        ({"second": 1.8, "is": "higher"}, "did not hold (provisional)", hypot(0.6, 0.6)),
        ({"second": 1.0}, "inconclusive", hypot(0.6, 0.6)),
        ({"second": 3.5, "factor": 0.5}, "held", hypot(0.6, 0.3)),
        ({"second": 3.2, "factor": 0.5}, "held (provisional)", hypot(0.6, 0.3)),
        ({"second": 1.8, "trials": (1.6, nan, 1.0)}, "held (provisional)", hypot(0.6, 0.6)),
        ({"second": 1.8, "at": {"delay": 0}}, "held", 0),
        ({"than": 1.1}, "held", 0),
    ],
)
def test_a_verdict_is_provisional_if_the_steps_could_undo_it(keys, label, error):
    found = finding(**keys)
    assert (found.label, found.weakest.grid.size) == (label, pytest.approx(error))
    assert "at these learning rates" not in found.details


def test_reused_values_have_the_step_of_their_search():
    later = {"reuse": True, "of": {"part": "later", "delay": 0}}
    assert finding(second=1.8, **later).caveats == (
        "a finer grid could undo this (raise tune.refine), since the step from learning rate 0.2 "
        "to 0.1 changes the validation score of delay 1 by 0.6",
    )
    assert finding(**later, than={"part": "main"}).weakest.grid.size == 0


@pytest.mark.parametrize(
    "keys", [{"measure": "twice"}, {"trials": (inf, 1, 2)}, {"is": "increasing", "along": "delay"}]
)
def test_a_verdict_without_a_step_holds_at_these_learning_rates(keys):
    found = finding(second=1.1, **keys)
    assert found.label == "held"
    assert found.details.endswith("), at these learning rates.")


@pytest.mark.slow
def test_midpoints_and_steps_reach_the_result_files_and_the_ranking_of_an_entry(tmp_path):
    # A rate of 0.001 learns nothing, so its step is larger than any difference between the arms.
    path = written(
        tmp_path,
        "{over: {optimizer.lr: [0.001, 0.5, 250.0]}, refine: 1}",
        "{long: {budget.samples: 1600}, short: {budget.samples: 960}}",
        "[{claim: C, measure: loss, of: {arm: long}, is: lower, than: {arm: short}}]",
    )
    assert check_study(load_study(path)) == {"main": (10, 6)}
    result = run_study(path, tmp_path / "out")
    assert result.computed == 16
    assert result.findings[0].label == "held (provisional)"
    assert "step from learning rate 0.5 to 0.022" in result.answer
    loaded = load_results(path, tmp_path / "out")
    assert loaded.answer == result.answer
    [table] = ranking(run_entry(loaded, {"method": "SGD"}, tmp_path / "entry"))
    assert table.rows[0][-2].endswith("), provisional")
    assert "The difference to long is provisional: a finer grid" in table.note
